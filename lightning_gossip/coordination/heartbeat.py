"""Signs of life: a counter in the run's store for each rank, which others watch (:class:`~.barrier.Heartbeats`)."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from torch.distributed import DistNetworkError, DistStoreError, Store

from lightning_gossip.host.helper_thread import HelperThread

HEARTBEAT = 1.0
"""Seconds between two heartbeats."""


class Heartbeat:
    """The thread that writes a rank's heartbeats.

    A rank without heartbeats is declared lost, so this thread waits for nothing but the store. It takes no lock, logs
    nothing and touches no tensor: each of these can block for longer than ``lost_after``.

    Args:
        store: on a connection that no other call blocks.
        rank: of this process.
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
