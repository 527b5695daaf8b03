"""Launchers of ``lightning-gossip run`` as forks of the test process; their ranks are new processes."""

import gc
import json
import multiprocessing
import os
import queue
import signal
import socket
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
from helpers.environments import LEAN
from helpers.ports import free_port
from helpers.waiting import LIMIT, until

from lightning_gossip import __version__
from lightning_gossip.__main__ import main
from lightning_gossip.tools.run import launcher, relay
from lightning_gossip.tools.run.keys import context_of
from lightning_gossip.tools.run.resume_protocol import StreamState

JOIN, SECRET = "LIGHTNING_GOSSIP_JOIN", "5f1d7c0a9b3e4d6f8a2c1e0b7d9f3a64"
PROGRAMS = Path(__file__).parents[1] / "programs"
PLAIN, FIT = PROGRAMS / "plain_rank.py", PROGRAMS / "one_port_fit.py"
STAGED, GATED = PROGRAMS / "staged_rank.py", PROGRAMS / "gated_fit.py"
IMPATIENT = ("--timeout", 8)  # not a hang guard
"""For tests that kill a launcher: the others take that for an outage, and wait for so long."""

LOOP = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
from lightning_gossip import LocalSGD
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with LocalSGD(model, period=2) as replicas:
    for _ in range(4):
        with replicas.step():
            optimizer.zero_grad()
            (-(dist.get_rank() + 1) * model.weight.sum()).backward()
            optimizer.step()
    replicas.adopt_consensus()
print("weight", model.weight.item())
"""


def fork_here(function):
    gc.collect()
    process = multiprocessing.get_context("fork").Process(target=lambda: sys.exit(function()))
    process.start()
    return process


class Command:
    """The command with ``arguments``, in ``folder``; ``fork`` starts the process that calls a function."""

    def __init__(self, folder, arguments, join="", fork=fork_here, environment=LEAN):
        folder.mkdir(exist_ok=True)
        self._file = folder / f"output_{len(list(folder.glob('output_*')))}"
        self._file.touch()

        def command():
            sys.stdout = sys.stderr = self._file.open("a", buffering=1)
            os.dup2(sys.stdout.fileno(), 1)
            os.dup2(sys.stdout.fileno(), 2)
            os.chdir(folder)
            os.environ.update(environment | {JOIN: join})
            return main(["run", *map(str, arguments)])

        self.process = fork(command)

    def output(self):
        return self._file.read_text(errors="replace")

    def last_line(self):
        """Return the line with which the command has ended."""
        assert not self.process.is_alive(), "torch or a rank can write another line at any time"
        return self.output().splitlines()[-1].removeprefix("lightning-gossip run: ")

    def join_command(self):
        """Wait for the line that node 0 prints for the other nodes, and return it."""
        self.await_text("@HOST:")
        [line] = (line for line in self.output().splitlines() if "@HOST:" in line)
        return line

    def await_text(self, text, seconds=LIMIT):
        try:
            until(lambda: text in self.output() or not self.process.is_alive(), seconds, look=0.02)
        finally:
            assert text in self.output(), self.output()

    def send(self, number):
        os.kill(self.process.pid, number)

    def wait(self, seconds=LIMIT):
        self.process.join(seconds)
        assert self.process.exitcode is not None, self.output()
        return self.process.exitcode

    def close(self):
        if self.process.is_alive():
            self.send(signal.SIGKILL)
        self.process.join()
        print(f"--- {self._file}\n{self.output()}")


class Run:
    """The launchers of one test, and its own connections to their port."""

    def __init__(self, folder, stack):
        self.folder, self.stack, self.port = folder, stack, free_port()
        self.commands = []

    def start(self, *arguments, join, **options):
        command = Command(self.folder, arguments, join, **options)
        self.stack.callback(command.close)
        self.commands.append(command)
        return command

    def lead(self, *arguments, machines=2, secret=SECRET):
        command = self.start("--nnodes", machines, "--host", "127.0.0.1", "--port", self.port, *arguments, join=secret)
        command.await_text("@HOST:")
        return command

    def join(self, *arguments, secret=SECRET):
        return self.start(*arguments, join=f"{secret}@127.0.0.1:{self.port}")

    def ranks(self, count):
        until(lambda: len(list(self.folder.glob("rank_*"))) == count)
        return [json.loads((self.folder / f"rank_{rank}").read_text()) for rank in range(count)]

    def await_files(self, *names, seconds=LIMIT):
        """Wait until ranks have created these files; fail early if all launchers have exited."""

        def missing():
            return [name for name in names if not (self.folder / name).exists()]

        until(lambda: not missing() or not any(each.process.is_alive() for each in self.commands), seconds, look=0.05)
        assert not missing()

    def touch(self, *names):
        for name in names:
            (self.folder / name).touch()

    def finish(self, *commands):
        (self.folder / "enough").touch()
        assert [command.wait() for command in commands] == [0] * len(commands)

    def connect(self, context=None):
        connection = self.stack.enter_context(socket.create_connection(("127.0.0.1", self.port), 15))
        return connection if context is None else self.stack.enter_context(context.wrap_socket(connection))

    def say(self, *words):
        """Return a new connection of a member, on which it has sent a message."""
        line = self.stack.enter_context(self.connect(context_of(SECRET, False)).makefile("rwb"))
        send(line, *words)
        return line


class Member:
    """Node 1 of a run, without ranks. It confirms each state of the relay."""

    def __init__(self, run):
        self._run, self._opened = run, []
        self._control = run.say("join", __version__, "token", 1, "test")
        self._requests = queue.SimpleQueue()
        threading.Thread(target=self._follow, daemon=True).start()
        run.stack.callback(run.commands[0].process.kill)  # before the connection closes, which waits for the thread

    def _follow(self):
        with suppress(OSError, ValueError):
            for kind, *words in map(json.loads, self._control):
                if kind == "state":
                    self._network = words[0]
                    send(self._control, "seen", words[3])
                elif kind == "opened":
                    self._opened.append(words)
                while not self._requests.empty():  # a TLS socket is for one thread
                    send(self._control, *self._requests.get())

    def publish(self, ports):
        """Return the first three numbers of the run's addresses, when node 0 has opened these ports."""
        self._opened.clear()
        self._requests.put(("ports", ports, 0, 0))
        until(lambda: self._opened)
        return self._network

    def connect(self, kind):
        line = self._run.say(kind, 1, "token")
        assert json.loads(line.readline()) == ["accepted"]
        return line


def send(line, *words):
    line.write(json.dumps(words).encode() + b"\n")
    line.flush()


def exchange(line, data, count):
    """Send ``data`` in a new session, and return ``count`` bytes of the answer, or all up to its end."""
    (state := StreamState()).connect()
    if data:
        state.send(data)
    answer = b""
    with suppress(OSError):
        line.write(state.take_outgoing())
        line.flush()
        while len(answer) < count and not state.peer_has_closed and (arrived := line.read1()):
            answer += b"".join(state.receive(arrived))
    return answer


def runs(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def launchers(tmp_path, monkeypatch):
    """The body of the fixture ``run``."""
    for module in (launcher, relay):
        monkeypatch.setattr(module, "PATIENCE", 1)
    with ExitStack() as stack:
        yield Run(tmp_path, stack)
