"""Emergency checkpoints: what each node saves from its own replica, without collectives, when a run ends early.

The name contains the run and the host, so an emergency checkpoint never replaces a regular one or that of another run.
Any rank of a node may be the one that died, so all of them try to save. They take turns, and a rank writes only if it
has trained further than the checkpoint that is already there.
"""

from __future__ import annotations

import logging
import os
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

from torch import nn

from lightning_gossip.coordination.stop import DeclaredLost
from lightning_gossip.saves.disk import local_path, names_in, number_in

log = logging.getLogger(__name__)

_NAME = re.compile(r"(last-)?emergency-(?P<run>[0-9a-f]{8})-.*")

_LOCK_TIMEOUT = 600.0
"""Seconds that a rank waits for another rank of its node to finish writing."""


def is_emergency(path: str | os.PathLike[str]) -> bool:
    """Whether ``path`` has the name of an emergency checkpoint."""
    return _NAME.fullmatch(os.path.basename(path)) is not None


def global_step_in(path: str) -> int | None:
    """Return the ``global_step`` of a local file in torch's format; None for any other file."""
    return number_in(path, "global_step")


@dataclass(frozen=True, kw_only=True)
class EmergencyCheckpoint:
    """The emergency checkpoint of one run on this node.

    Attributes:
        directory: where it is written.
        run_id: eight hexadecimal digits that all ranks of the run share.
        how_to_resume: returns the code that resumes from a path, for the log.
        suffix: of the file name.
        counts_as_last: whether a script that asks for its last checkpoint gets this one.
        step_in: returns the step of the checkpoint at a path; None if it is unknown.
    """

    directory: str
    run_id: str
    how_to_resume: Callable[[str], str]
    suffix: str = ""
    counts_as_last: bool = True
    step_in: Callable[[str], int | None] = global_step_in

    def save(self, step: int, write: Callable[[str], None]) -> None:
        """Call ``write`` with a path, unless the run already has a checkpoint of this ``step`` or a later one there."""
        with _locked(self.directory) as is_exclusive:
            if self._saved_step() >= step:
                return
            host = re.sub(r"[^\w-]", "-", socket.gethostname())
            writer = host if is_exclusive else f"{host}-{os.getpid()}"
            prefix = "last-" if self.counts_as_last else ""
            path = os.path.join(self.directory, f"{prefix}emergency-{self.run_id}-{writer}{self.suffix}")
            write(path)
        log.warning(
            "Saved an emergency checkpoint of this node's replica at step %d. To resume, start a new run that includes"
            " this node, with `%s`.",
            step,
            self.how_to_resume(path),
        )

    def _saved_step(self) -> int:
        matches = filter(None, map(_NAME.fullmatch, names_in(self.directory)))
        paths = [os.path.join(self.directory, match[0]) for match in matches if match["run"] == self.run_id]
        return max((self.step_in(path) or 0 for path in paths), default=0)


def save_after(error: BaseException, module: nn.Module, save: Callable[[], None]) -> None:
    """Call ``save`` if ``module`` is worth saving after ``error``. A failure is logged, so that it hides no cause."""
    if isinstance(error, DeclaredLost):  # the run continues, and this rank may rejoin it
        return
    try:
        trained = (parameter.detach() for parameter in module.parameters() if parameter.requires_grad)
        if all(parameter.isfinite().all() for parameter in trained):
            save()
        else:
            log.warning("No emergency checkpoint was saved: this replica has NaN or infinite parameters.")
    except Exception as failure:  # noqa: BLE001 - hooks of the user and file systems raise anything
        log.error("No emergency checkpoint was saved: %s: %s", type(failure).__name__, str(failure))


@contextmanager
def _locked(directory: str) -> Iterator[bool]:
    """Wait for the other processes of this node that write to ``directory``; yield False if it cannot be locked."""
    with ExitStack() as stack:
        is_locked = False
        if sys.platform != "win32" and (local := local_path(directory)) is not None:
            import fcntl

            # Locking the directory itself leaves no file behind, even after SIGKILL.
            local.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(local, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            deadline = time.monotonic() + _LOCK_TIMEOUT
            with suppress(OSError):  # a file system without locks
                while not is_locked and time.monotonic() < deadline:
                    try:
                        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        is_locked = True
                    except BlockingIOError:
                        time.sleep(0.02)
        yield is_locked


@contextmanager
def deferring_sigterm(stop: Callable[[], None]) -> Iterator[None]:
    """Call ``stop`` on SIGTERM, and let the signal end the process only after the context, so that it can save.

    A handler that the training script has installed stays in place.
    """
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    pid, received = os.getpid(), False

    def handle(*_: object) -> None:
        nonlocal received
        if os.getpid() != pid:  # a forked worker has inherited the handler
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
        received = True
        stop()

    signal.signal(signal.SIGTERM, handle)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGTERM) is handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if received:
            signal.raise_signal(signal.SIGTERM)


class Stored(NamedTuple):
    """A checkpoint on a rank's disk."""

    step: int
    path: str


def newest(paths: Iterable[str], step_in: Callable[[str], int | None] = global_step_in) -> tuple[int, str] | None:
    """Return the fields of the :class:`Stored` with the highest step, as a tuple that can travel with a barrier."""
    return max(((step, path) for path in paths if (step := step_in(path)) is not None), default=None)


def warn_of_newer(source: int, loaded: Stored, newest_by_rank: Mapping[int, tuple[int, str] | None]) -> None:
    """Warn if a rank has a newer checkpoint than the one that is ``loaded`` from the disk of rank ``source``."""
    stored = {rank: Stored(*found) for rank, found in newest_by_rank.items() if found}
    if not stored:
        return
    rank = max(stored, key=lambda rank: (stored[rank].step, rank == source))
    # whoever picks an earlier one among the regular checkpoints of one disk knows of the later ones
    is_deliberate = rank == source and not is_emergency(stored[rank].path) and not is_emergency(loaded.path)
    if stored[rank].step > loaded.step and not is_deliberate:
        log.warning(
            "Resuming from %s at step %d, but the node of rank %d has a newer checkpoint: %s at step %d. To resume from"
            " that one, pass its path on all nodes.",
            loaded.path,
            loaded.step,
            rank,
            stored[rank].path,
            stored[rank].step,
        )
