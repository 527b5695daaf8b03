"""How long launchers wait for a rank that saves an emergency checkpoint, and how they recognize one."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

SHUTDOWN_TIMEOUT = 600
"""Seconds that ranks have to save and exit after a signal or a failure."""


@contextmanager
def announcing_save() -> Iterator[None]:
    """Let :func:`is_saving` return True for this process. It uses a file, because the run's store may be gone."""
    with suppress(OSError):
        _marker(os.getpid()).touch(0o600, exist_ok=False)
    try:
        yield
    finally:
        forget_save(os.getpid())


def is_saving(pid: int) -> bool:
    """Whether a process of this node is within :func:`announcing_save`."""
    return os.path.exists(_marker(pid))


def forget_save(pid: int) -> None:
    """Withdraw the announcement of a process, which cannot do that itself if it is killed."""
    with suppress(OSError):
        _marker(pid).unlink()


def _marker(pid: int) -> Path:
    return Path(tempfile.gettempdir(), f"lightning-gossip-saving-{pid}")
