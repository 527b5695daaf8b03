"""The weight with which Downpour's server averages updates (``reduction="mean"``).

With s the number of recent steps of each worker, a push is weighted by Σ s² / (Σ s)². That is 1/n for n workers of
equal speed, and 1 for a worker that trains alone. A fixed 1/n would shrink the updates of a fast worker although the
others add little. The weight does not depend on who pushes, so every step counts the same, whichever data it saw.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

WINDOW = 8
"""The recent steps are as many as this number of pushes of each worker contain."""


class PushShares:
    """The recent pushes of ``workers`` workers. At the start, all count as having made the first push in turns."""

    def __init__(self, workers: int) -> None:
        self._recent: deque[tuple[int, int]] = deque()  # the worker and the steps of each push
        self._steps = [0] * workers  # the sums of `_recent`
        self._sizes = [deque[int](maxlen=WINDOW) for _ in range(workers)]

    def add(self, worker: int, active: Collection[int], steps: int = 1) -> float:
        """Record a push with the updates of ``steps`` steps, and return its weight among the ``active`` workers."""
        steps = max(steps, 1)  # a hook can change the parameters without a step
        pushers = [] if self._recent else [*range(len(self._steps))] * WINDOW
        for pusher in (*pushers, worker):
            self._recent.append((pusher, steps))
            self._steps[pusher] += steps
            self._sizes[pusher].append(steps)
        # a fixed number of pushes would forget a worker on a slow link between its rare, large ones
        excess = sum(self._steps) - WINDOW * sum(map(max, self._sizes))
        while excess > 0:
            pusher, forgotten = self._recent.popleft()
            self._steps[pusher] -= forgotten
            excess -= forgotten
        counts = [self._steps[each] for each in active]
        return sum(count * count for count in counts) / sum(counts) ** 2
