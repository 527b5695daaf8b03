"""Names a rank that is slower than others for a while, and not just in one slow spell of a busy host.

Each replica divides its steps into windows, and publishes its time per step in the last few. The first member's helper
thread compares them, so no step waits. Windows grow with the run, so that a long run makes few requests.
"""

import json
import logging
import statistics
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from torch.distributed import Store

from lightning_gossip.coordination.coordinator import Coordinator

log = logging.getLogger(__name__)

WINDOWS = 5
"""A rank must be slower in so many windows in a row."""

WINDOW_STEPS, WINDOW_SECONDS = 4, 2.0
"""The shortest window. The first one is left out, because it includes the warm-up."""

_GROWTH = 0.1
"""A window lasts at least this part of the run so far."""

_FASTER = 0.8
"""A rank is faster than another if it needs less than this part of its time."""

Advice = Callable[[dict[int, float]], str]
"""Returns a warning for the seconds that each replica needs for a step, by rank; empty for none."""


class _Start(NamedTuple):
    """The time at which a window began, and a rank's steps and their seconds until then."""

    time: float
    steps: float
    seconds: float


def has_straggler(windows: Mapping[int, Sequence[float]]) -> bool:
    """Whether one rank's best window is clearly slower than the worst windows of a quarter of the ranks.

    Args:
        windows: the seconds per step in each rank's last windows. A rank that mostly waits may have fewer, longer ones.
    """
    slow = max((min(own) for own in windows.values() if len(own) == WINDOWS), default=0.0)
    worst = sorted(map(max, windows.values()))
    return worst[(len(worst) - 1) // 4] < _FASTER * slow


class Stragglers:
    """One rank's part in that comparison.

    Args:
        coordinator: returns the rank's coordinator, which a joining rank may replace until its first step.
        replica_size: number of ranks of a replica, of which only the first takes part.

    Attributes:
        due: the time (of :func:`time.monotonic`) before which :meth:`note` does nothing.
    """

    def __init__(self, coordinator: Callable[[], Coordinator], replica_size: int, advice: Advice) -> None:
        self.due = 0.0
        self._coordinator = coordinator
        self._replica_size = replica_size
        self._advice = advice
        self._began = 0.0
        self._start: _Start | None = None
        self._is_warm = False
        self._windows: deque[float] = deque(maxlen=WINDOWS)
        self._unpublished: deque[list[float]] = deque(maxlen=1)  # for the helper thread
        self._next_comparison = 0.0
        self._has_warned = False

    def note(self, steps: float, seconds: float) -> None:
        """Note this rank's ``steps`` so far, and the ``seconds`` that they took without waits; between two steps."""
        now = time.monotonic()
        start = self._start
        if start is None:
            self._began = now
            self._coordinator().listeners.append(self._poll)
        elif now < self.due or abs(steps - start.steps) < WINDOW_STEPS:
            return
        elif self._is_warm and steps > start.steps:  # a run can return to an earlier step
            self._windows.append(max(1e-9, seconds - start.seconds) / (steps - start.steps))
            self._unpublished.append(list(self._windows))
        self._is_warm = start is not None
        self._start = _Start(now, steps, seconds)
        self.due = now + self._window_at(now)

    def _window_at(self, now: float) -> float:
        return max(WINDOW_SECONDS, _GROWTH * (now - self._began))

    def _poll(self, store: Store) -> None:
        coordinator = self._coordinator()
        if self._unpublished:
            store.set(_key(coordinator, coordinator.rank), json.dumps(self._unpublished.pop()))
        now = time.monotonic()
        # by the clock, because the first member ends no window while it waits for the straggler
        if coordinator.active[:1] == (coordinator.rank,) and now >= self._next_comparison and not self._has_warned:
            self._next_comparison = now + self._window_at(now) / 2
            self._compare(store, coordinator)

    def _compare(self, store: Store, coordinator: Coordinator) -> None:
        ranks = [rank for rank in coordinator.active if rank % self._replica_size == 0]
        keys = [_key(coordinator, rank) for rank in ranks]
        if not self._windows or not keys or not store.check(keys):
            return
        windows = dict(zip(ranks, map(json.loads, store.multi_get(keys)), strict=True))
        if not has_straggler(windows):
            return
        if warning := self._advice({rank: statistics.median(own) for rank, own in windows.items()}):
            self._has_warned = True
            log.warning("%s", warning)


def _key(coordinator: Coordinator, rank: int) -> str:
    return f"stragglers/{coordinator.process_of(rank)}"
