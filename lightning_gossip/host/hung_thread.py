"""Inspect a thread that hangs, raise an exception in it, or end its process."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import NoReturn


def current_frame(thread: int) -> FrameType | None:
    """Return the innermost frame of the thread with this identifier, or None if it has ended."""
    # In Python 3.11, a garbage collection during this call can deadlock (python/cpython#106883).
    pauses_collector = sys.version_info < (3, 12) and gc.isenabled()
    if pauses_collector:
        gc.disable()
    try:
        return sys._current_frames().get(thread)
    finally:
        if pauses_collector:
            gc.enable()


def module_of(frame: FrameType) -> str:
    """Return the name of the module that runs in ``frame``."""
    return str(frame.f_globals.get("__name__"))


def outside_standard_library(frame: FrameType) -> FrameType:
    """Return the innermost frame of a stack that does not belong to the standard library."""
    while frame.f_back is not None and module_of(frame).partition(".")[0] in sys.stdlib_module_names:
        frame = frame.f_back
    return frame


@contextmanager
def interruptible() -> Iterator[Callable[[Exception], None]]:
    """Yield a function with which other threads raise an exception in the current one, even in a blocking call.

    The function has no effect on Windows or if this is not the main thread. Native code is not interrupted.
    """
    thread = threading.current_thread()
    if sys.platform == "win32" or thread is not threading.main_thread():
        yield lambda error: None
        return
    pending: list[Exception] = []
    identifier = threading.get_ident()

    def handle(number: int, frame: FrameType | None) -> None:
        if pending:
            raise pending.pop()
        if callable(previous):
            previous(number, frame)

    def interrupt(error: Exception) -> None:
        pending.append(error)
        signal.pthread_kill(identifier, signal.SIGURG)

    # SLURM and Lightning use SIGUSR1 and SIGUSR2. SIGURG is ignored by default, so it does no harm if it comes late.
    previous = signal.signal(signal.SIGURG, handle)
    try:
        yield interrupt
    finally:
        pending.clear()
        if threading.current_thread() is thread:
            signal.signal(signal.SIGURG, previous or signal.SIG_DFL)


def exit_now() -> NoReturn:
    """End this process with exit code 1, together with its DataLoader workers, which may hang too."""
    for child in multiprocessing.active_children():
        if child.daemon:
            child.kill()
    os._exit(1)
