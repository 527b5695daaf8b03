"""Helper threads that leave native code before the interpreter ends.

If a daemon thread returns from native code while the interpreter ends, CPython ends the thread inside C++ frames that
do not allow it. The process then aborts ("terminate called without an active exception", exit status 134), although its
training succeeded (CPython up to 3.13; https://github.com/python/cpython/issues/87135). The interpreter would wait for
a non-daemon thread without limit. Therefore running helper threads are asked to end at the interpreter's exit, and get
a few seconds for it.
"""

from __future__ import annotations

import atexit
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

from typing_extensions import override

T = TypeVar("T")

GRACE = 3.0
"""Seconds that all threads together have to end. gloo can take longer while it connects to a process that is gone."""

_helpers: weakref.WeakSet[HelperThread] = weakref.WeakSet()


class HelperThread(threading.Thread):
    """A daemon thread, which starts at once.

    Args:
        work: the function to run.
        name: of the thread.
        ask_to_end: makes ``work`` end soon, at any point; called at most once, and must not wait.
    """

    def __init__(self, work: Callable[[], None], name: str, ask_to_end: Callable[[], object]) -> None:
        super().__init__(target=work, name=name, daemon=True)
        self._ask_to_end: Callable[[], object] | None = ask_to_end
        _helpers.add(self)
        self.start()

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


def in_thread(job: Callable[[], T], name: str) -> Future[T]:
    """Run a job that cannot be interrupted in a helper thread, so that the caller can stop waiting for it."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(job())
        except Exception as error:  # noqa: BLE001 - the future raises it
            future.set_exception(error)

    HelperThread(run, name, ask_to_end=lambda: None)
    return future


@atexit.register
def _end_helpers() -> None:
    running = [helper for helper in _helpers if helper.is_alive()]
    for helper in running:
        helper.ask_to_end()
    deadline = time.monotonic() + GRACE
    for helper in running:
        helper.join(max(0.0, deadline - time.monotonic()))
