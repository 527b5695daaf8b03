"""The weights with which Downpour's server averages updates (``reduction="mean"``).

A push is weighted by its worker's share of the recent pushes. That is 1/n for n workers of equal speed, and 1 for a
worker that trains alone. A fixed 1/n would shrink the updates of a fast worker although the others add little.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

WINDOW = 8
"""Number of recent pushes that count, per worker."""


class PushShares:
    """The recent pushes of ``workers`` workers. At the start, all count as having pushed in turns."""

    def __init__(self, workers: int) -> None:
        self._recent = deque([*range(workers)] * WINDOW, maxlen=WINDOW * workers)

    def add(self, worker: int, active: Collection[int]) -> float:
        """Record a push, and return its worker's share of the recent pushes of the ``active`` workers."""
        self._recent.append(worker)
        return self._recent.count(worker) / sum(other in active for other in self._recent)
