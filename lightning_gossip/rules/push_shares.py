"""The weight with which Downpour's server averages updates (``reduction="mean"``).

With s the number of recent steps of each worker, a push is weighted by Σ s² / (Σ s)². That is 1/n for n workers of
equal speed, and 1 for a worker that trains alone. A fixed 1/n would shrink the updates of a fast worker although the
others add little. The weight does not depend on who pushes, so every step counts the same, whichever data it saw.

The weight rises while workers wait, for example for the end of an epoch. If they all returned with that weight, the
server would move up to n times too fast. Recent steps cannot tell a waiting worker from a slow one, so a worker says
when a wait begins and ends. If the weight has risen in between, the window of recent steps restarts with equal shares.
It also does so when a worker fails, and a run starts and resumes that way. A worker that stalls in the script's own
code says nothing, so it counts as slow.
"""

from collections import deque
from collections.abc import Collection

WINDOW = 8
"""The recent steps are as many as this number of pushes of each worker contain."""

RISE = 1.2
"""A worker that has waited restarts the window if the weight has risen by this factor during its wait.

At most barriers all workers stop together. The window is then still right, and a restart would forget their speeds.
"""


class PushShares:
    """The recent pushes of ``workers`` workers. At the start, all count as having made the first push in turns."""

    def __init__(self, workers: int) -> None:
        self._sizes = [deque[int](maxlen=WINDOW) for _ in range(workers)]  # the steps of each worker's last pushes
        self._recent: deque[tuple[int, int]] = deque()  # the worker and the steps of each push in the window
        self._steps = [0] * workers  # the sums of `_recent`
        self._weights = [1 / workers] * workers  # the weight at the start of each worker's wait

    def add(self, worker: int, active: Collection[int], steps: int = 1) -> float:
        """Record a push with the updates of ``steps`` steps, and return its weight among the ``active`` workers."""
        steps = max(steps, 1)  # a hook can change the parameters without a step
        if not self._recent:
            for sizes in self._sizes:
                sizes.extend([steps] * WINDOW)
            self.restart()
        self._sizes[worker].append(steps)
        self._append(worker, steps)
        # a fixed number of pushes would forget a worker on a slow link between its rare, large ones
        excess = sum(self._steps) - WINDOW * self._round()
        while excess > 0:
            pusher, forgotten = self._recent.popleft()
            self._steps[pusher] -= forgotten
            excess -= forgotten
        return self._weight(active)

    def pause(self, worker: int, active: Collection[int]) -> None:
        """Record the weight at which ``worker`` begins to wait."""
        if self._recent:
            self._weights[worker] = self._weight(active)

    def resume(self, worker: int, active: Collection[int]) -> None:
        """Restart the window if the weight has risen while ``worker`` waited, or before it joined."""
        if self._recent and self._weight(active) > RISE * self._weights[worker]:
            self.restart()

    def restart(self) -> None:
        """Fill the window as if all workers had pushed equal steps in turns. Its length stays."""
        if not self._sizes[0]:
            return  # the first push decides the length
        workers = len(self._sizes)
        self._recent = deque()
        self._steps = [0] * workers
        self._weights = [1 / workers] * workers
        steps = self._round() // workers
        for worker in [*range(workers)] * WINDOW:
            self._append(worker, steps)

    def _round(self) -> int:
        """Return the steps in one push of each worker."""
        return sum(map(max, self._sizes))

    def _append(self, worker: int, steps: int) -> None:
        self._recent.append((worker, steps))
        self._steps[worker] += steps

    def _weight(self, active: Collection[int]) -> float:
        counts = [self._steps[each] for each in active]
        return sum(count * count for count in counts) / sum(counts) ** 2
