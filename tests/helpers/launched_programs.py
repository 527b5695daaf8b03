"""Start `programs/train.py` and check that no process or file of it remains.

Most tests of launched programs check how the programs end, so they start them cheaply: the processes import Lightning
at half the cost (`environments.py`), and the launching process is forked from one that has already imported it.
"""

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, ClassVar

import torch

from helpers.checkpoint_files import replica_of
from helpers.environments import ENVIRONMENT, LEAN
from helpers.ports import free_port
from helpers.process_list import kill, members
from helpers.waiting import LIMIT, SOON
from lightning_gossip.checkpointing.disk import KEY

PROGRAMS = Path(__file__).parents[1] / "programs"


@dataclass
class Ended:
    """A program that has ended and left no process or file behind."""

    out: Path
    code: int
    printed: str

    def results(self, strategy: str = "elastic_gossip") -> list[dict[str, Any]]:
        """Return the ranks' final results."""
        return [json.loads(path.read_text()) for path in sorted(self.out.glob(f"result_*.{strategy}.json"))]

    def endings(self) -> dict[int, dict[str, Any]]:
        """Return the exceptions that the ranks' `Trainer.fit` raised."""
        return {int(path.stem[-1]): json.loads(path.read_text()) for path in self.out.glob("ending_*.json")}


@dataclass(frozen=True)
class Program:
    """A run of `programs/train.py` with these arguments.

    Attributes:
        arguments: command-line arguments, without the folder.
        as_a_user: start the program as users do, not in the cheaper way.
        lean: even then, import Lightning at half the cost.
        nodes: number of torchrun nodes; with several, the program always starts as users start it.
        after: called with the running program and its folder.
        linger: seconds for which its processes may outlive the first one.
    """

    arguments: tuple[Any, ...]
    as_a_user: bool = False
    lean: bool = False
    nodes: int = 1
    after: Callable[[Any, Path], None] | None = None
    linger: float = SOON

    def run(self, out: Path) -> Ended:
        if self.nodes == 1:
            return self._run(out, ())
        port = free_port()
        torchrun: tuple[str, ...] = ("-m", "torch.distributed.run", f"--nnodes={self.nodes}", "--nproc-per-node=2")
        torchrun += ("--master-addr=127.0.0.1", f"--master-port={port}")
        with ThreadPoolExecutor() as pool:
            nodes = list(pool.map(lambda n: self._run(out, (*torchrun, f"--node-rank={n}")), range(self.nodes)))
        return Ended(out, max(node.code for node in nodes), "\n".join(node.printed for node in nodes))

    def _run(self, out: Path, launcher: tuple[str, ...]) -> Ended:
        out.mkdir(parents=True, exist_ok=True)
        as_a_user = self.as_a_user or bool(launcher)
        arguments = [str(out), *map(str, self.arguments)]
        # not within `out`: the path of a fork server's socket must be shorter than 108 bytes
        with (
            tempfile.TemporaryDirectory() as tmp,
            tempfile.NamedTemporaryFile("r", dir=out, prefix="printed_") as printed,
        ):
            environment = {**(ENVIRONMENT if as_a_user and not self.lean else LEAN), "TMPDIR": tmp}
            if "spawn" in arguments:  # while the ranks import, the system may give Lightning's port to another test
                environment["MASTER_PORT"] = str(free_port())
            process: Process
            if as_a_user:
                command = [*launcher, str(PROGRAMS / "train.py"), *arguments]
                process = Executed(command, environment, printed.name)
            else:
                process = Forked([str(PROGRAMS / "lean_train.py"), *arguments], environment, printed.name)
            try:
                if self.after is not None:
                    self.after(process, out)
                code = process.wait(LIMIT)
                assert_nothing_is_left(process.pid, out, Path(tmp), self.linger, printed.read())
            finally:
                kill(members(process.pid))
                process.wait(LIMIT)
            printed.seek(0)
            return Ended(out, code, printed.read())


class Executed:
    """Run `python command` in its own session, so that remaining processes can be found and killed."""

    def __init__(self, command: list[str], environment: dict[str, str], printed: str) -> None:
        with open(printed, "a") as file:
            self._process = subprocess.Popen(
                [sys.executable, *command],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self.pid = self._process.pid

    def poll(self) -> int | None:
        """Return the exit code, or None while the program runs."""
        return self._process.poll()

    def wait(self, seconds: float) -> int:
        """Wait for the program and return its exit code."""
        return self._process.wait(seconds)


class Forked:
    """Like :class:`Executed`, but forked from a process that has already imported Lightning (`programs/zygote.py`)."""

    _idle: ClassVar[list[tuple[subprocess.Popen[bytes], Connection]]] = []

    def __init__(self, command: list[str], environment: dict[str, str], printed: str) -> None:
        Path(printed).touch()
        self._zygote = self._idle.pop() if self._idle else self._start()
        self._pipe = self._zygote[1]
        self._pipe.send((command, environment, printed))
        self.pid = int(self._receive(LIMIT))
        self._code: int | None = None

    def poll(self) -> int | None:
        """Return the exit code, or None while the program runs."""
        if self._code is None and self._pipe.poll():
            self.wait(0)
        return self._code

    def wait(self, seconds: float) -> int:
        """Wait for the program and return its exit code."""
        if self._code is None:
            self._code = self._receive(seconds)
            self._idle.append(self._zygote)
        return self._code

    def _receive(self, seconds: float) -> int:
        if not self._pipe.poll(seconds):
            raise TimeoutError(f"the program did not start, or end, within {seconds} s")
        return int(self._pipe.recv())

    @staticmethod
    def _start() -> tuple[subprocess.Popen[bytes], Connection]:
        ours, theirs = Pipe()
        command = [sys.executable, str(PROGRAMS / "zygote.py"), str(theirs.fileno())]
        with theirs:
            return subprocess.Popen(command, env=LEAN, pass_fds=[theirs.fileno()]), ours

    @classmethod
    def end_all(cls) -> None:
        """End the processes from which programs were forked."""
        while cls._idle:
            process, pipe = cls._idle.pop()
            pipe.close()
            process.wait(LIMIT)


Process = Executed | Forked


def assert_nothing_is_left(session: int, out: Path, tmp: Path, linger: float, printed: str) -> None:
    deadline = time.monotonic() + linger
    while (left := members(session)) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not left, f"processes left: {left}\n{printed[-3000:]}"
    # torch does not delete the folder of torchrun's agent, nor Python that of a fork server if its user is killed
    theirs = ("torchelastic_", "pymp-")
    temporary = [path.name for path in tmp.iterdir() if not path.name.startswith(theirs)]
    assert not temporary, f"temporary files left: {temporary}"
    assert not list(out.rglob("*.tmp")), "a save was left half done"
    for path in out.rglob("*.ckpt"):
        entry = torch.load(path, weights_only=True)[KEY]
        if not entry.get("emergency"):  # which has no replica files
            for rank in entry["ranks"]:
                replica_of(path, rank)


def wait_for(process: Process | subprocess.Popen[str], path: Path, other_than: str = "") -> str:
    """Wait until a program's rank has written a file whose content is not ``other_than``; return the content."""
    deadline = time.monotonic() + LIMIT
    while (text := path.read_text() if path.exists() else "") in ("", other_than):
        assert process.poll() is None, "the program has ended"
        assert time.monotonic() < deadline, "the program did not start"
        time.sleep(0.05)
    return text
