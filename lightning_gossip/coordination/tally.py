"""Batch and step counts of ranks that train at different speeds: the sum over all ranks, and the largest.

The training thread counts, and the helper thread publishes the counts in the run's store a few times a second. No rank
waits for another, and every look takes two or three messages, whatever the number of ranks.
"""

from __future__ import annotations

import threading

from torch.distributed import Store


class Tally:
    """One rank's view of the counts: its own are up to date, those of others are a fraction of a second old."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._keys: list[str] = []  # of all counts that were started, the current ones last
        self._batches = self._steps = 0  # of this rank
        self._passed_on = 0  # number of its batches that it has added in the store
        self._others = 0  # batches of all other ranks at that time
        self._most = 0  # steps of any rank at that time

    def begin(self, name: str) -> None:
        """Count from 0. All ranks call this at the same point, with a ``name`` that is unique to it."""
        with self._lock:
            self._keys.append(f"tally/{name}")
            self._batches = self._steps = self._passed_on = self._others = self._most = 0

    def count(self, batches: int, steps: int) -> None:
        """Set this rank's counts.

        Args:
            batches: in the current epoch.
            steps: since the start of the training.
        """
        with self._lock:
            self._batches, self._steps = batches, steps

    @property
    def most_steps(self) -> int:
        """The largest number of steps of any rank."""
        return max(self._steps, self._most)

    def others(self, expected: float) -> float:
        """Return an estimate of the number of batches that all other ranks have trained by now.

        It assumes that since the last look they have continued at the same speed relative to this rank.

        Args:
            expected: batches of all others for each one of this rank, used as long as this ratio is not known.
        """
        with self._lock:
            pace = self._others / self._passed_on if self._passed_on else expected
            return self._others + pace * (self._batches - self._passed_on)

    def poll(self, store: Store) -> None:
        """Publish this rank's counts, and read those of others; for the helper thread, with its own connection."""
        with self._lock:
            if not self._keys:
                return
            key, batches, steps = self._keys[-1], self._batches, self._steps
            news = batches - self._passed_on
            past = self._keys.pop(0) if len(self._keys) > 2 else None  # no rank uses it any more
        everybody = store.add(f"{key}/batches", news)
        most = int(store.compare_set(f"{key}/steps", "", str(steps)))
        while most < steps:
            most = int(store.compare_set(f"{key}/steps", str(most), str(steps)))
        if past is not None:
            store.delete_key(f"{past}/batches")
            store.delete_key(f"{past}/steps")
        with self._lock:
            if key == self._keys[-1]:
                self._passed_on, self._others, self._most = batches, everybody - batches, most
