"""Signs of life: a counter in the run's store for each rank, which others watch (:class:`~.barrier.Heartbeats`)."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

from torch.distributed import DistNetworkError, DistStoreError, Store

from lightning_gossip.arguments import check_timeout
from lightning_gossip.host.helper_thread import HelperThread

HEARTBEAT = 1.0
"""Seconds between two heartbeats."""

LOST_AFTER = timedelta(seconds=30)
"""Default time without a sign of life after which a rank is lost."""


def check_lost_after(lost_after: timedelta) -> timedelta:
    """Return ``lost_after`` if it is long enough.

    Raises:
        ValueError: if it is at most two heartbeats.
    """
    if (seconds := check_timeout("lost_after", lost_after).total_seconds()) <= 2 * HEARTBEAT:
        raise ValueError(f"`lost_after` must be more than {2 * HEARTBEAT:g} s, two heartbeats, got {seconds:g} s")
    return lost_after


class Heartbeat:
    """The thread that writes a rank's heartbeats.

    A rank without heartbeats is declared lost, so this thread waits for nothing but the store. It takes no lock, logs
    nothing and touches no tensor: each of these can block for longer than ``lost_after``.

    Args:
        store: the store, on a connection that no other call blocks.
        closing: ends the thread.
        answered: called after each heartbeat; it must not wait.
    """

    def __init__(self, store: Store, rank: int, closing: threading.Event, answered: Callable[[], None]) -> None:
        def beat() -> None:
            with suppress(DistNetworkError, DistStoreError):  # the poller reports that the store is gone
                due = 0.0
                while not closing.wait(max(0.0, due - time.monotonic())):
                    due = time.monotonic() + HEARTBEAT
                    store.add(f"alive/{rank}", 1)
                    answered()

        self.thread = HelperThread(beat, f"heartbeat-{rank}", closing.set)
