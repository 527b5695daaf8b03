"""Shows signals to other threads, while the main thread is in native code and cannot run their handlers."""

import os
import signal
import socket
import threading
from collections import Counter
from contextlib import suppress
from typing import ClassVar


class SignalCounter:
    """Counts the signals that arrive from now on.

    Python writes signals to one descriptor, which all counters share until the first one closes. If an event loop has
    set that descriptor, it stays the loop's, and nothing is counted.
    """

    installed: ClassVar[SignalCounter | None] = None  # keeps the sockets open for as long as Python writes to them
    _totals: ClassVar[Counter[int]] = Counter()

    def __init__(self) -> None:
        if SignalCounter.installed is None and is_main_thread():
            self._pair = socket.socketpair()
            for end in self._pair:
                end.setblocking(False)
            SignalCounter.installed = self
            if (theirs := signal.set_wakeup_fd(self._pair[1].fileno(), warn_on_full_buffer=False)) != -1:
                signal.set_wakeup_fd(theirs)
                self.close()
        self._before = self._read().copy()

    def count(self, *numbers: int) -> int:
        """Return how many of these signals have arrived."""
        totals = self._read()
        return sum(totals[number] - self._before[number] for number in numbers)

    def close(self) -> None:
        """Release the descriptor, if this counter has set it."""
        if SignalCounter.installed is self and is_main_thread():
            SignalCounter.installed = None
            if (theirs := signal.set_wakeup_fd(-1)) != self._pair[1].fileno():
                signal.set_wakeup_fd(theirs)
            for end in self._pair:
                end.close()

    def _read(self) -> Counter[int]:
        if (installed := SignalCounter.installed) is not None:
            with suppress(OSError):
                self._totals.update(installed._pair[0].recv(4096))
        return self._totals


def is_main_thread() -> bool:
    """Whether this thread may set signal handlers."""
    return threading.current_thread() is threading.main_thread()


def _forget_signals() -> None:
    """Keep signals to a forked process, such as a loader's worker, from counting as signals to its rank."""
    if SignalCounter.installed is not None:
        SignalCounter.installed.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_signals)
