"""The signals that stop a rank, and those that arrive while it saves its last checkpoint."""

import inspect
import logging
import math
import os
import signal
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import ExitStack
from functools import partial
from typing import Any

from lightning_gossip.host.helper_thread import HelperThread, end_threads, in_thread
from lightning_gossip.host.hung_thread import exit_now
from lightning_gossip.host.shutdown import SHUTDOWN_TIMEOUT, forget_save
from lightning_gossip.host.signal_counter import SignalCounter, is_main_thread

log = logging.getLogger(__name__)

_TICK = 0.1
_SAME_SIGNAL = 1.0
"""Seconds within which two signals count as one, because a process may get it both directly and with its group."""


class Signals:
    """The signal handlers of one run. Python handles signals in the main thread, so other threads install nothing.

    Args:
        on_sigterm: asks the training loop to stop at its next check.

    Attributes:
        received: the name of the first signal that has asked this rank to stop; else empty.
        received_sigterm: whether :meth:`handle_sigterm` has been called.
        is_shielded: whether :meth:`shield` has been called.
    """

    def __init__(self, on_sigterm: Callable[[], None]) -> None:
        self.on_sigterm = on_sigterm
        self.received = ""
        self.received_sigterm = self.is_shielded = self._is_deferred = self._is_closed = False
        self._interrupted_at = math.inf
        self._pid = os.getpid()
        self._interrupts = 0
        self._installed = ExitStack()

    def handle_sigterm(self, *_: object) -> None:
        """Handle SIGTERM. A trainer that installs its own handler calls this from there."""
        if os.getpid() != self._pid:  # a forked worker has inherited the handler
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
        self.received = self.received or "SIGTERM"
        self.received_sigterm = True
        self._ignore_workers()
        self.on_sigterm()

    def defer_sigterm(self) -> None:
        """Let SIGTERM end the process only in :meth:`close`, unless the training script handles it."""
        if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            self._install(signal.SIGTERM, self._defer)

    def defer_sigint(self, defers: Callable[[], bool]) -> None:
        """Let a first Ctrl-C raise nothing if ``defers()`` says so, unless the training script handles it."""
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            self._install(signal.SIGINT, partial(self._handle_sigint, defers))

    def _handle_sigint(self, defers: Callable[[], bool], *_: object) -> None:
        now = time.monotonic()
        self._interrupted_at = min(self._interrupted_at, now)
        if os.getpid() != self._pid or now >= self._interrupted_at + _SAME_SIGNAL or not defers():
            raise KeyboardInterrupt
        self.received = self.received or "SIGINT"
        self._ignore_workers()

    def shield(self, seconds: float = SHUTDOWN_TIMEOUT) -> None:
        """Keep signals from interrupting this process until :meth:`close`.

        Saving may hang, so the process exits after ``seconds``, or after Ctrl-C is pressed twice.
        """
        if self.is_shielded:
            return
        self.is_shielded = True
        self._ignore_workers()
        self._install(signal.SIGTERM, self._defer)
        self._install(signal.SIGINT, self._count_interrupt)
        if is_main_thread() and not self._is_closed:
            counter = SignalCounter()
            closing = threading.Event()
            self._installed.callback(counter.close)
            thread = HelperThread(partial(self._limit_shield, seconds, counter, closing), "shield", closing.set)
            self._installed.callback(end_threads, [thread])

    def _count_interrupt(self, *_: object) -> None:
        self._interrupts += 1

    def _limit_shield(self, seconds: float, counter: SignalCounter, closing: threading.Event) -> None:
        waited = 0.0
        interrupts = 0
        first_at = math.inf
        while not closing.wait(_TICK):
            waited += _TICK  # the time in which the whole process was suspended does not count
            before = interrupts
            interrupts = max(self._interrupts, counter.count(signal.SIGINT))
            if interrupts and not before:
                first_at = waited
                hint = "This rank is saving and shutting down. Press Ctrl-C again to end it at once."
                in_thread(partial(log.warning, hint), "hint")  # the log may be on a file system that hangs
            elif interrupts > before and waited - first_at >= _SAME_SIGNAL:
                self._exit("Ctrl-C was pressed again")
            if waited >= seconds:
                self._exit(f"it has not finished saving and shutting down within {seconds:g} s")

    def _exit(self, why: str) -> None:
        def clean_up() -> None:
            log.error("This rank exits, because %s.", why)
            forget_save(self._pid)

        wait([in_thread(clean_up, "exit")], 1.0)  # the log may be on the file system that hangs
        exit_now()

    def close(self) -> None:
        """Restore the previous handlers, and deliver a deferred SIGTERM."""
        self._is_closed = True
        self._installed.close()
        if self._is_deferred:
            self._is_deferred = False
            signal.raise_signal(signal.SIGTERM)

    def _defer(self, *_: object) -> None:
        self._is_deferred = True
        self.handle_sigterm()

    def _ignore_workers(self) -> None:
        # A signal to the process group also kills DataLoader workers. torch's SIGCHLD handler then raises an exception
        # wherever this process is, for example halfway through an optimizer step or a checkpoint.
        if hasattr(signal, "SIGCHLD") and callable(signal.getsignal(signal.SIGCHLD)):
            self._install(signal.SIGCHLD, _ignore)

    def _install(self, number: int, handler: Callable[..., None]) -> None:
        # None stands for a handler of native code, which Python could not restore
        if is_main_thread() and not self._is_closed and signal.getsignal(number) not in (None, handler):
            self._installed.callback(_restore, number, handler, signal.signal(number, handler))


def is_from_sigterm_handler(error: BaseException) -> bool:
    """Whether the installed SIGTERM handler has raised ``error``."""
    handler: Any = signal.getsignal(signal.SIGTERM)
    while isinstance(handler, partial):
        handler = handler.func
    if not callable(handler):
        return False
    code = getattr(handler if inspect.isroutine(handler) else handler.__call__, "__code__", None)
    return any(frame.f_code is code for frame, _ in traceback.walk_tb(error.__traceback__))


def _restore(number: int, handler: Callable[..., None], previous: Any) -> None:
    if is_main_thread() and signal.getsignal(number) == handler:
        signal.signal(number, previous)


def _ignore(*_: object) -> None:
    """Do nothing. With ``SIG_IGN``, Python reports a pending signal as an error, and children lose their exit codes."""
