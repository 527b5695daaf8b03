"""What differs between Linux, macOS and Windows. Other code asks here, and tests imitate a system by the two flags."""

import os
import stat
import sys
from collections.abc import Iterable
from typing import Any

import psutil

LINUX = sys.platform == "linux"
WINDOWS = sys.platform == "win32"

_NEW_PROCESS_GROUP = 0x200  # `subprocess` has the name only on Windows
_HANDLES = range(4, 2**16, 4)


def gloo_wakes_waits() -> bool:
    """Whether a wait in gloo ends when its connection closes. On libuv, gloo's base off Linux, it lasts its timeout."""
    return LINUX


def replaces_mapped_files() -> bool:
    """Whether a file can be replaced or removed while a tensor maps it."""
    return not WINDOWS


def own_process_group() -> dict[str, Any]:
    """Return the arguments of ``Popen`` for a process that a terminal's Ctrl-C does not reach."""
    return {"creationflags": _NEW_PROCESS_GROUP} if WINDOWS else {"process_group": 0}


def interrupts_processes() -> bool:
    """Whether SIGINT can be sent to one process. Windows would terminate it; its console sends Ctrl-C to all."""
    return not WINDOWS


def has_lost_parent(parent: int) -> bool:
    """Whether the process ``parent`` is known to have ended. On Windows a venv's launcher stands between the two."""
    return not WINDOWS and os.getppid() != parent


def socket_descriptors() -> Iterable[int]:
    """Return numbers among which are the descriptors of this process's TCP sockets.

    psutil names none on Windows. There they are handles: multiples of 4, of which the system reuses the free ones.
    """
    if LINUX:  # psutil would read the connections of all processes
        return filter(_is_socket, map(int, os.listdir("/proc/self/fd")))
    return _HANDLES if WINDOWS else [each.fd for each in psutil.Process().net_connections("tcp")]


def _is_socket(descriptor: int) -> bool:
    try:
        return stat.S_ISSOCK(os.fstat(descriptor).st_mode)
    except OSError:
        return False


def check_folder(argument: str, folder: str) -> None:
    """Raise ``ValueError`` for a URL on Windows, where Lightning and TensorBoard would add backslashes to it."""
    if WINDOWS and "://" in folder:
        raise ValueError(f"`{argument}` cannot be a URL on Windows, got {folder!r}. Give a local folder, or use WSL.")


def has_fork() -> bool:
    """Whether a process can be forked."""
    return not WINDOWS


def check_start_method(start_method: str) -> None:
    """Raise ``ValueError`` if this system cannot start processes in that way."""
    if start_method.startswith("fork") and not has_fork():
        raise ValueError(f"`start_method={start_method!r}` does not exist on Windows. Use 'popen' or 'spawn', or WSL.")
