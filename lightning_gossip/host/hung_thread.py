"""Inspect a thread that hangs, raise an exception in it, or end its process."""

import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any, NoReturn


def current_frame(thread: int) -> FrameType | None:
    """Return the innermost frame of the thread with this identifier, or None if it has ended."""
    return sys._current_frames().get(thread)


def module_of(frame: FrameType) -> str:
    """Return the name of the module that runs in ``frame``."""
    return str(frame.f_globals.get("__name__"))


def outside_standard_library(frame: FrameType) -> FrameType:
    """Return the innermost frame of a stack that does not belong to the standard library."""
    while frame.f_back is not None and module_of(frame).partition(".")[0] in sys.stdlib_module_names:
        frame = frame.f_back
    return frame


class _WakeHandler:
    """The handler of SIGURG, which all users of :func:`on_wake` share.

    They may end in any order, and Lightning's teardown installs a handler again that was removed before. A chain of
    handlers would therefore grow with each ``fit``, and keep everything alive that they refer to.
    """

    def __init__(self, previous: Any) -> None:
        self.previous = previous
        self.listeners: list[Callable[[FrameType | None], None]] = []

    def __call__(self, number: int, frame: FrameType | None) -> None:
        for listener in tuple(self.listeners):
            listener(frame)
        if callable(self.previous):
            self.previous(number, frame)


@contextmanager
def on_wake(listener: Callable[[FrameType | None], None]) -> Iterator[Callable[[], None]]:
    """Yield a function with which other threads make the current one call ``listener``, even in a blocking call.

    The listener receives the innermost frame, and may raise. It is also called when another listener is woken.
    The function has no effect on Windows or if this is not the main thread. Native code is not interrupted.
    """
    thread = threading.current_thread()
    if sys.platform == "win32" or thread is not threading.main_thread():
        yield lambda: None
        return
    # SLURM and Lightning use SIGUSR1 and SIGUSR2. SIGURG is ignored by default, so it does no harm if it comes late.
    installed = signal.getsignal(signal.SIGURG)
    handler = installed if isinstance(installed, _WakeHandler) else _WakeHandler(installed)
    signal.signal(signal.SIGURG, handler)
    handler.listeners.append(listener)
    try:
        yield partial(signal.pthread_kill, threading.get_ident(), signal.SIGURG)
    finally:
        handler.listeners.remove(listener)
        is_unused = not handler.listeners and signal.getsignal(signal.SIGURG) is handler
        if is_unused and threading.current_thread() is thread:
            signal.signal(signal.SIGURG, handler.previous or signal.SIG_DFL)


@contextmanager
def interruptible() -> Iterator[Callable[[Exception], None]]:
    """Yield a function with which other threads raise an exception in the current one, where :func:`on_wake` can."""
    pending: list[Exception] = []

    def raise_pending(frame: FrameType | None) -> None:
        if pending:
            raise pending.pop()

    def interrupt(error: Exception) -> None:
        pending.append(error)
        wake()

    with on_wake(raise_pending) as wake:
        yield interrupt


def exit_now() -> NoReturn:
    """End this process with exit code 1, together with its DataLoader workers, which may hang too."""
    for child in multiprocessing.active_children():
        if child.daemon:
            child.kill()
    os._exit(1)
