"""The signals that arrive while a rank stops and saves its emergency checkpoint."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any


class Signals:
    """The SIGTERM handler of one run. Python handles signals in the main thread, so other threads install nothing.

    Args:
        on_sigterm: asks the training loop to stop at its next check.

    Attributes:
        received_sigterm: whether :meth:`handle_sigterm` has been called.
    """

    def __init__(self, on_sigterm: Callable[[], None]) -> None:
        self.on_sigterm = on_sigterm
        self.received_sigterm = self._is_deferred = self._is_closed = False
        self._pid = os.getpid()
        self._installed = ExitStack()

    def handle_sigterm(self, *_: object) -> None:
        """Handle SIGTERM. A trainer that installs its own handler calls this from there."""
        if os.getpid() != self._pid:  # a forked worker has inherited the handler
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
        self.received_sigterm = True
        self._ignore_workers()
        self.on_sigterm()

    def defer_sigterm(self) -> None:
        """Let SIGTERM end the process only in :meth:`close`, unless the training script handles it."""
        if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            self._install(signal.SIGTERM, self._defer)

    def shield(self) -> None:
        """Keep signals from interrupting this process until :meth:`close`."""
        self._ignore_workers()
        self._install(signal.SIGTERM, self._defer)
        self._install(signal.SIGINT, _ignore)  # a terminal and a launcher may both send it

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
        # wherever this process is, for example halfway through an optimizer step or a save.
        if hasattr(signal, "SIGCHLD") and callable(signal.getsignal(signal.SIGCHLD)):
            self._install(signal.SIGCHLD, _ignore)

    def _install(self, number: int, handler: Callable[..., None]) -> None:
        # None stands for a handler of native code, which Python could not restore
        if _is_main_thread() and not self._is_closed and signal.getsignal(number) not in (None, handler):
            self._installed.callback(_restore, number, handler, signal.signal(number, handler))


def _restore(number: int, handler: Callable[..., None], previous: Any) -> None:
    if _is_main_thread() and signal.getsignal(number) == handler:
        signal.signal(number, previous)


def _ignore(*_: object) -> None:
    """Do nothing. With ``SIG_IGN``, Python reports a pending signal as an error, and children lose their exit codes."""


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
