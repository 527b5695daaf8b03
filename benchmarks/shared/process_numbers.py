"""Separate process numbers for nodes that are network namespaces (Linux, root, util-linux).

Processes that share their numbers see each other end, which those of real nodes do not.
"""

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

OWN_PROC = ("unshare", "--mount-proc")
"""The start of a command that shows it the processes of its own node in ``/proc``."""

_NEW_MOUNTS, _PRIVATE_TREE = 0x20000, 0x44000  # CLONE_NEWNS; MS_REC | MS_PRIVATE
_libc = ctypes.CDLL(None, use_errno=True) if os.name == "posix" else None  # tests import this on Windows, too


class ProcessNumbers:
    """A namespace of process numbers for each node; they end with :meth:`close`, or with this process."""

    def __init__(self) -> None:
        self._holders: dict[int, subprocess.Popen[bytes]] = {}

    @contextmanager
    def of(self, node: int) -> Iterator[None]:
        """Start the processes of this block on ``node``. They remain children of this one, with numbers here too."""
        if node not in self._holders:
            first = ["sh", "-c", "echo; exec env --ignore-signal=CHLD sleep infinity"]  # so orphans leave no zombies
            command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--pid", "--fork", "--kill-child", *first]
            self._holders[node] = holder = subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
            assert holder.stdout is not None
            with holder.stdout as output:
                output.readline()
        _use(f"/proc/{self._holders[node].pid}/ns/pid_for_children")
        try:
            yield
        finally:
            _use("/proc/self/ns/pid")

    def close(self) -> None:
        """End all processes of the nodes."""
        for holder in self._holders.values():
            holder.kill()
            holder.wait()
        self._holders.clear()


def mount_own_proc() -> None:
    """Do the work of :data:`OWN_PROC` in a forked process."""
    _check(_libc.unshare(_NEW_MOUNTS))
    _check(_libc.mount(None, b"/", None, ctypes.c_ulong(_PRIVATE_TREE), None))
    _check(_libc.mount(b"proc", b"/proc", b"proc", ctypes.c_ulong(0), None))


def own_number(pid: int) -> int | None:
    """Return the number that a process has on its own node; None if it has ended."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return None
    return int(status.partition("NSpid:")[2].splitlines()[0].split()[-1])


def _use(namespace: str) -> None:
    with open(namespace) as file:
        _check(_libc.setns(file.fileno(), 0))


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
