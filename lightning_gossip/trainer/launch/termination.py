"""How the process that has spawned or forked ranks asks them to save and end.

It creates a file, and each rank then raises SIGTERM in its own process. Sending that signal would kill a rank on
Windows, miss one that is being started, and run a script's handler twice if the whole process group has received it.
"""

import math
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from lightning_gossip.coordination.stop import POLL
from lightning_gossip.host.helper_thread import HelperThread, end_threads
from lightning_gossip.host.signal_counter import is_main_thread


class Termination:
    """The request to end the ranks of one launch, in a ``folder`` that the launcher removes."""

    def __init__(self, folder: str) -> None:
        self._file = Path(folder, "terminate")

    def request(self) -> None:
        """Ask all ranks to end."""
        self._file.parent.mkdir(0o700, exist_ok=True)
        self._file.touch()

    def is_requested(self) -> bool:
        """Whether the launching process has called :meth:`request`."""
        return os.path.exists(self._file)

    @contextmanager
    def watched(self, has_sigterm: Callable[[], bool]) -> Iterator[None]:
        """In a rank, raise SIGTERM on request, unless ``has_sigterm`` says that it has arrived already."""

        def watch() -> None:
            while not self.is_requested():
                if closing.wait(POLL):
                    return
            if has_sigterm():
                return
            if hasattr(signal, "pthread_kill"):  # raised in this thread, it would not wake a rank that is blocked
                signal.pthread_kill(rank, signal.SIGTERM)
            else:
                signal.raise_signal(signal.SIGTERM)

        inherited = signal.getsignal(signal.SIGTERM)
        if isinstance(inherited, SigtermHandler):
            inherited.uninstall()
        rank = threading.get_ident()
        closing = threading.Event()
        thread = HelperThread(watch, "termination", closing.set)
        try:
            yield
        finally:
            end_threads([thread])


class SigtermHandler:
    """Installs itself in the launching process. It requests the termination, and calls the script's own handler.

    Attributes:
        was_called: whether SIGTERM has arrived.
    """

    def __init__(self, termination: Termination) -> None:
        self.was_called = False
        self._first_at = math.inf
        self._termination = termination
        self._earlier = signal.getsignal(signal.SIGTERM)
        # None stands for a handler of native code, which Python could not restore
        if is_main_thread() and self._earlier not in (None, signal.SIG_IGN):
            signal.signal(signal.SIGTERM, self)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        """Handle the signal."""
        self._first_at = min(self._first_at, time.monotonic())
        self.was_called = True
        self._termination.request()
        if callable(self._earlier):
            self._earlier(number, frame)

    def is_overdue(self, patience: float) -> bool:
        """Whether the first signal arrived more than ``patience`` seconds ago."""
        return time.monotonic() > self._first_at + patience

    def uninstall(self) -> None:
        """Restore the earlier handler."""
        is_installed = signal.getsignal(signal.SIGTERM) is self
        if is_installed:
            signal.signal(signal.SIGTERM, self._earlier)
