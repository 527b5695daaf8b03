"""Keeps ranks with fixed data shards in step, under schemes in which no rank waits for another.

The slowest rank ends the epoch anyway. If a fast one ran ahead, the slow one would train the end of the epoch alone,
and its data would outweigh the others'. So a rank that is faster and ahead pauses before each batch. A pause is shorter
than two of the slow rank's batches, and depends on no answer: ranks cannot wait for each other here.
"""

import math
import statistics
import threading
import time
from collections import deque

from lightning_gossip.coordination.stop import POLL
from lightning_gossip.membership.fixed import Membership

FASTER = 0.9
"""A rank is faster than another if it needs less than this part of its time."""

BATCHES = 51
"""A rank's speed is the median of so many batches. With few, equal ranks would pause for each other's slow spells."""


def lead_of(done: float, seconds: float, age: float, others: list[tuple[float, float]]) -> float:
    """Return the seconds by which a rank is ahead of slower ones; 0 if it is not.

    Args:
        done, seconds: the part of its shard that the rank has trained, and how long the whole takes.
        age: the seconds since the other ranks published their values.
        others: ``done`` and ``seconds`` of the other ranks.
    """
    return max([0.0, *((done - at) * theirs - age for at, theirs in others if seconds < FASTER * theirs)])


class Throttle:
    """Measures this rank's batches, and pauses it if it is ahead of a slower rank."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._latest = membership.coordinator.latest_values
        self._durations: deque[float] = deque(maxlen=BATCHES)
        self._began: float | None = None  # of the last batch
        self._paused = 0.0  # seconds in the current epoch

    def before_batch(self, batches: int, length: float) -> None:
        """Pause if this rank is ahead after ``batches`` of its ``length``; that is 1 on all ranks if one is unknown."""
        if self._membership.place.rank % self._membership.replica_size:
            self._latest.swap("waits for the first rank of its replica", 1)  # values are read once all ranks have one
            return
        if pause := self.pause_for(batches, length, time.monotonic()):
            with self._membership.front_end.waiting():
                self._membership.coordinator.wait(threading.Event(), time.monotonic() + pause)
            self._paused += pause
        self.begin_batch(time.monotonic())

    def begin_batch(self, now: float) -> None:
        """Note that a batch begins, after any pause."""
        self._began = now

    def pause_for(self, batches: int, length: float, now: float) -> float:
        """Publish this rank's progress, and return the seconds to pause before its next batch."""
        if self._began is None:
            return 0.0
        self._durations.append(now - self._began)
        seconds = statistics.median(self._durations) * length
        done = self._latest.swap("share done", batches / length)
        paces = self._latest.swap("share takes", seconds)
        slowest_batch = max([0, *paces]) / length
        age = min(now - self._latest.read_at, 2 * POLL) + POLL / 2 + slowest_batch / 2
        return min(lead_of(batches / length, seconds, age, list(zip(done, paces, strict=False))), 2 * slowest_batch)

    def end_shard(self) -> float:
        """Hold no rank back until the next batch; return the seconds of pauses since the last call."""
        if self._began is not None:
            self._latest.swap("share done", math.inf)
        paused = self._paused
        self._paused = 0.0
        self._began = None
        return paused
