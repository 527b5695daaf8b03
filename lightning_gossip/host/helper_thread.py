"""Helper threads, which end with their run, and leave native code before the interpreter ends.

A rank's threads have one :class:`ThreadOwner`. When a part of the run closes, it only asks its threads to end. The
owner closes last, and waits for all of them with one deadline.

A daemon thread that returns from native code while the interpreter ends hangs there, with the locks that it holds.
The interpreter would wait for a non-daemon thread without limit. Therefore running helper threads are asked to end at
the interpreter's exit, and get a few seconds for it.
"""

import atexit
import logging
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import override

log = logging.getLogger(__name__)

GRACE = 3.0
"""Seconds that all threads together have to end. gloo can take longer while it connects to a process that is gone."""

_helpers: weakref.WeakSet[HelperThread] = weakref.WeakSet()


class HelperThread(threading.Thread):
    """A daemon thread, which starts at once.

    Args:
        work: the function to run.
        ask_to_end: makes ``work`` end soon, at any point; it may be called repeatedly, and must not wait.
        owner: waits for the thread when it closes. Without one, only the interpreter's exit does.
    """

    def __init__(
        self, work: Callable[[], None], name: str, ask_to_end: Callable[[], object], owner: ThreadOwner | None = None
    ) -> None:
        super().__init__(target=work, name=name, daemon=True)
        self._ask_to_end: Callable[[], object] | None = ask_to_end
        _helpers.add(self)
        self.start()
        if owner is not None:
            owner.add(self)

    @override
    def run(self) -> None:
        try:
            super().run()
        finally:
            self._ask_to_end = None  # avoid a reference cycle with the owner; Thread itself deletes `work`

    def ask_to_end(self) -> None:
        """Ask the thread to end soon."""
        if (ask := self._ask_to_end) is not None:
            ask()


class ThreadOwner:
    """Owns the helper threads of a rank or a shard, whose ``name`` appears in warnings."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_closed = False
        self._threads: list[HelperThread] = []
        self._lock = threading.Lock()

    @property
    def running(self) -> list[HelperThread]:
        """The threads that have not ended."""
        return [thread for thread in self._threads if thread.is_alive()]

    def add(self, thread: HelperThread) -> None:
        """Own a thread that has started. After :meth:`close`, it is asked to end at once."""
        with self._lock:
            self._threads = [*self.running, thread]
        if self.is_closed:
            thread.ask_to_end()

    def close(self, seconds: float = GRACE) -> None:
        """End all threads, and log a warning with the names of those that still run after ``seconds``."""
        self.is_closed = True
        if survivors := end_threads(self.running, seconds):
            log.warning(
                "%s: these threads did not end within %g s, and remain until their network calls time out: %s",
                self.name,
                seconds,
                ", ".join(thread.name for thread in survivors),
            )


def end_threads(threads: Iterable[HelperThread], seconds: float = GRACE) -> list[HelperThread]:
    """Ask all ``threads`` to end, wait up to ``seconds`` in total, and return those that still run."""
    running = [thread for thread in threads if thread.is_alive()]
    for thread in running:
        thread.ask_to_end()
    others = [thread for thread in running if thread is not threading.current_thread()]
    deadline = time.monotonic() + seconds
    for thread in others:
        thread.join(max(0.0, deadline - time.monotonic()))
    return [thread for thread in others if thread.is_alive()]


def in_thread[T](job: Callable[[], T], name: str, owner: ThreadOwner | None = None) -> Future[T]:
    """Run a job that cannot be interrupted in a helper thread, so that the caller can stop waiting for it."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(job())
        except Exception as error:  # noqa: BLE001 - the future raises it
            future.set_exception(error)

    HelperThread(run, name, ask_to_end=lambda: None, owner=owner)
    return future


@atexit.register
def _end_helpers() -> None:
    end_threads(_helpers)
