"""Interrupts a rank that does not come to its next check after SIGTERM, so that it saves instead of being killed."""

from __future__ import annotations

import math
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

from lightning_gossip.coordination.faults import TERMINATED
from lightning_gossip.host.helper_thread import HelperThread, end_threads
from lightning_gossip.host.hung_thread import module_of
from lightning_gossip.host.signal_counter import is_main_thread
from lightning_gossip.trainer.internals.names import SIGTERMException

_LOOK = 0.4
"""Seconds between two looks at the rank. It waits for data if both find it in the request for the same batch."""

_WAIT_FOR_DATA = 5.0
"""Seconds after SIGTERM in which a loader may finish its batch. That leaves time to save within Docker's 10.

An interruption skips the hooks that would have seen the signal, and a loader may already have moved past the batch.
"""


def terminated() -> SystemExit:
    """Return Lightning's exception for SIGTERM with the shell's exit code, which only some versions take or set."""
    error = SIGTERMException()
    error.code, error.args = TERMINATED, (TERMINATED,)
    return error


@contextmanager
def interrupting(is_terminated: Callable[[], bool], patience: float) -> Iterator[None]:
    """Raise :func:`terminated` in this thread if it is blocked after SIGTERM; not on Windows, nor in native code.

    Args:
        is_terminated: returns whether SIGTERM has stopped the run.
        patience: seconds that the rank has to finish its step. A wait for data ends after ``_WAIT_FOR_DATA``.
    """
    if not hasattr(signal, "pthread_kill") or not is_main_thread():
        yield
        return
    rank, closing, previous = threading.get_ident(), threading.Event(), signal.getsignal(signal.SIGURG)
    first_look = math.inf
    request: FrameType | None = None

    def wake() -> None:
        while not closing.wait(_LOOK):
            if is_terminated():
                signal.pthread_kill(rank, signal.SIGURG)

    def look(number: int, frame: FrameType | None) -> None:
        nonlocal first_look, request
        if callable(previous):
            previous(number, frame)
        if closing.is_set() or not is_terminated():  # the watchdog uses this signal too
            return
        first_look = min(first_look, now := time.monotonic())
        earlier, request = request, _request_for_data(frame)
        waits_for_data = request is not None and request is earlier
        if now >= first_look + (min(patience, _WAIT_FOR_DATA) if waits_for_data else patience):
            closing.set()
            raise terminated()

    signal.signal(signal.SIGURG, look)
    thread = HelperThread(wake, "blocked-rank", closing.set)
    try:
        yield
    finally:
        end_threads([thread])
        request = None
        if signal.getsignal(signal.SIGURG) is look:  # after an exception, the watchdog still needs its handler
            signal.signal(signal.SIGURG, previous or signal.SIG_DFL)


def _request_for_data(frame: FrameType | None) -> FrameType | None:
    """Return the innermost frame of a stack in which Lightning fetches a batch, if there is one."""
    frames = () if frame is None else traceback.walk_stack(frame)
    return next((each for each, _ in frames if module_of(each).endswith(".loops.fetchers")), None)
