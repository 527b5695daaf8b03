"""Emergency checkpoints: what each node saves from its own replica, without collectives, when a run ends early.

The name contains the run and the host, so an emergency checkpoint never replaces a regular one or that of another run.
Any rank of a node may be the one that died, so all of them try to save. They take turns, and a rank writes only if it
has trained further than the checkpoint that is already there.

The prefix ``last-`` marks one that a script may get when it asks for its last checkpoint. The writer decides on the
prefix (:meth:`EmergencyCheckpoints.save`), and the reader compares it with the regular checkpoint (:mod:`.last`).
"""

import logging
import os
import re
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from fsspec.core import url_to_fs

from lightning_gossip.checkpointing.disk import local_path, names_in, number_in
from lightning_gossip.formats import NUMBERED
from lightning_gossip.host.shutdown import SHUTDOWN_TIMEOUT
from lightning_gossip.replica.salvage import Salvage

log = logging.getLogger(__name__)

EMERGENCY, OUTER, TOTALS = "emergency", "outer", "totals"
"""Keys in this package's entry: the mark of an emergency checkpoint, and the state of the outer optimizer."""

LACKS_SERVER = "lacks_server_state"
"""Key in the entry of an emergency checkpoint: 1 if it lacks the state of Downpour's server, else 0."""

_ANCESTORS = "ancestors"
_FILE_NAME_PATTERN = re.compile(r"_?(?P<last>last-)?emergency-(?P<run>[0-9a-f]{8})-.*")
_STOP_NAME_PATTERN = re.compile(r"last-signal-(?P<run>[0-9a-f]{8})\..*")


def is_emergency(path: str | os.PathLike[str]) -> bool:
    """Whether ``path`` has the name of an emergency checkpoint."""
    return _FILE_NAME_PATTERN.fullmatch(os.path.basename(path)) is not None


def is_marked_last(path: str) -> bool:
    """Whether ``path`` has the name of an emergency checkpoint that may be a script's last checkpoint."""
    name = _FILE_NAME_PATTERN.fullmatch(os.path.basename(path))
    return bool(name and name["last"])


def is_of_signal(path: str) -> bool:
    """Whether ``path`` has a :func:`stop_name`."""
    return _STOP_NAME_PATTERN.fullmatch(os.path.basename(path)) is not None


def stop_name(run_id: str, suffix: str) -> str:
    """Return the name of the regular checkpoint that the ranks of a run save together after a signal."""
    return f"last-signal-{run_id}{suffix}"


def global_step_in(path: str) -> int | None:
    """Return the ``global_step`` of a local file in torch's format; None for any other file."""
    return number_in(path, "global_step")


@dataclass(kw_only=True)
class EmergencyCheckpoints:
    """Writes the emergency checkpoint of one run on this node, and deletes those that the run has superseded.

    Attributes:
        directory: returns where they are; None if this run saves none.
        how_to_resume: returns the code that resumes from a path, for the log.
        prefix, suffix: the start and the end of the file name.
        prefers_regular: whether restarts use a regular checkpoint, from which they continue bit for bit. That suits
            a single node, which cannot lose it, unless the script has asked for emergency checkpoints.
        step_in: returns the step of the checkpoint at a path; None if it is unknown.
        remove_regular: deletes a regular checkpoint with its replica files.
    """

    directory: Callable[[], str | None]
    how_to_resume: Callable[[str], str]
    prefix: str = ""
    suffix: str = ""
    prefers_regular: bool = False
    step_in: Callable[[str], int | None] = global_step_in
    remove_regular: Callable[[str], None] = lambda path: None
    _provisional: str = ""  # the path that this rank has saved to in advance
    _regular: str = ""  # the path of the last regular checkpoint that was loaded or saved
    _ancestors: list[str] = field(default_factory=list)  # the checkpoints of interruptions resumed from, by name
    _resumed_at: int = 0

    def note_resumed(self, path: str, entry: Mapping[str, Any], step: int) -> None:
        """Note the checkpoint from which this run continues, with this package's entry in it."""
        self._resumed_at = step
        if EMERGENCY in entry:
            self._ancestors = [*entry.get(_ANCESTORS, ()), os.path.basename(path)]
            self.prefers_regular = False
        else:
            name = os.path.basename(path)
            self._ancestors = [name] if _STOP_NAME_PATTERN.fullmatch(name) else []
            self._regular = path

    def note_regular(self, path: str, step: int) -> None:
        """Note a complete regular checkpoint, and delete the checkpoints of the interruptions that have led to it."""
        self._regular = path
        if not self._ancestors or step <= self._resumed_at:
            return
        directory = self.directory()
        if directory is None:
            return
        ancestors, self._ancestors = self._ancestors, []
        stops = list(filter(None, map(_STOP_NAME_PATTERN.fullmatch, ancestors)))
        for stop in stops:
            if stop[0] != os.path.basename(path) and stop[0] in names_in(directory):
                self.remove_regular(os.path.join(directory, stop[0]))
        runs = {match["run"] for match in (*stops, *map(_FILE_NAME_PATTERN.fullmatch, ancestors)) if match}
        for file, name in _emergencies_in(directory).items():
            # each node has saved its own file when that run stopped
            is_counterpart = name["last"] and name["run"] in runs and (self.step_in(file) or step) < step
            if name[0] in ancestors or is_counterpart:
                _remove(file)

    def save(
        self, salvage: Salvage, step: int, write: Callable[[str, dict[str, Any]], None], provisional: bool = False
    ) -> None:
        """Save a checkpoint, unless another rank of this run has saved one that is as good.

        Args:
            salvage: what is known about the replica.
            step: the step that ``step_in`` will find in it.
            write: called with the path, and with values to add to this package's entry.
            provisional: whether a regular checkpoint follows. :meth:`withdraw` or the next call then replaces this one.
        """
        if (directory := self.directory()) is None:
            return
        has_better = (self.prefers_regular or salvage.lacks_server_state) and _exists(self._regular)
        is_last = not (salvage.doubt or has_better)
        with _locked(directory) as is_exclusive:
            saved = self._saved_steps(directory, salvage.run_id, is_last)
            lead = step - max(saved, default=0)
            if lead < 0 or (lead == 0 and not salvage.leads_replica):
                return
            host = re.sub(r"[^\w-]", "-", socket.gethostname())
            writer = host if is_exclusive else f"{host}-{os.getpid()}"
            name = f"{self.prefix}{'last-' if is_last else ''}emergency-{salvage.run_id}-{writer}{self.suffix}"
            path = os.path.join(directory, name)
            entry = {EMERGENCY: True, OUTER: salvage.outer, TOTALS: salvage.totals, _ANCESTORS: self._ancestors}
            write(path, entry | {LACKS_SERVER: int(salvage.lacks_server_state)} | NUMBERED)
        if path != self._provisional:
            self.withdraw()
        if provisional:
            self._provisional = path
            return
        log.warning(
            "Saved an emergency checkpoint of this node's replica at step %d.%s To resume from it, start a new run that"
            " includes this node, with `%s`.",
            step,
            salvage.doubt and f" It may be damaged and is not loaded automatically, because {salvage.doubt}.",
            self.how_to_resume(path),
        )

    def withdraw(self) -> None:
        """Delete the provisional checkpoint, if this rank has saved one."""
        if self._provisional:
            _remove(self._provisional)
            self._provisional = ""

    def _saved_steps(self, directory: str, run_id: str, only_last: bool) -> list[int]:
        found = _emergencies_in(directory).items()
        paths = [path for path, name in found if name["run"] == run_id and (name["last"] or not only_last)]
        return [self.step_in(path) or 0 for path in paths if path != self._provisional]


def _emergencies_in(directory: str) -> dict[str, re.Match[str]]:
    matches = filter(None, map(_FILE_NAME_PATTERN.fullmatch, names_in(directory)))
    return {os.path.join(directory, match[0]): match for match in matches}


def _exists(path: str) -> bool:
    return bool(path) and (local_path(path) is None or os.path.exists(path))  # a bucket may not be reachable now


def _remove(path: str) -> None:
    filesystem, name = url_to_fs(path)
    try:
        with _locked(os.path.dirname(path)), suppress(FileNotFoundError):  # all ranks of the node try
            filesystem.rm(name, recursive=True)
    except OSError as error:
        log.warning("The emergency checkpoint %s is no longer needed, but cannot be deleted: %s", path, str(error))


@contextmanager
def _locked(directory: str) -> Iterator[bool]:
    """Wait for the other processes of this node that write to ``directory``; yield False if it cannot be locked."""
    with ExitStack() as stack:
        is_locked = False
        if sys.platform != "win32":
            local = local_path(directory)
            if local is not None:
                import fcntl

                # Locking the directory itself leaves no file behind, even after SIGKILL.
                local.mkdir(parents=True, exist_ok=True)
                descriptor = os.open(local, os.O_RDONLY)
                stack.callback(os.close, descriptor)
                deadline = time.monotonic() + SHUTDOWN_TIMEOUT
                with suppress(OSError):  # a file system without locks
                    while not is_locked and time.monotonic() < deadline:
                        try:
                            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                            is_locked = True
                        except BlockingIOError:
                            time.sleep(0.02)
        yield is_locked
