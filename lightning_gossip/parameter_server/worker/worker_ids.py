"""Numbers of the workers for the shards, derived from the log of members (see :mod:`..protocol`)."""

from collections.abc import Mapping

from lightning_gossip.coordination.changes import JOINING
from lightning_gossip.coordination.coordinator import Coordinator


class Workers:
    """Numbers of all workers of a run, and the lost ones among them.

    Args:
        coordinator: coordinator of this worker. A joining worker must have been admitted.

    Attributes:
        own: number of this worker.

    Raises:
        RuntimeError: if this worker joins but has not been admitted.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._numbers = list(range(coordinator.world_size))
        self._read = 0  # number of log entries read so far
        self._lost: list[int] = []  # and not reported yet
        self.own = coordinator.rank
        if coordinator.incarnation > 0:
            self.own = self._of_joiner(coordinator)

    @property
    def by_rank(self) -> Mapping[int, int]:
        """Number of the last worker of each rank, lost or not."""
        self._refresh()
        return dict(enumerate(self._numbers))

    def newly_lost(self) -> list[int]:
        """Return the numbers of the workers that were lost since the last call."""
        self._refresh()
        lost, self._lost = self._lost, []
        return [worker for worker in lost if worker != self.own]

    def _refresh(self) -> None:
        changes = self._coordinator.changes
        for change in changes[self._read :]:
            if change.kind == JOINING:
                self._numbers[change.rank] = self._number(change.number, change.rank)
            elif change.ends:
                self._lost.append(self._numbers[change.rank])
        self._read = len(changes)

    def _of_joiner(self, coordinator: Coordinator) -> int:
        for change in reversed(coordinator.changes):
            if (change.kind, change.rank, change.incarnation) == (JOINING, coordinator.rank, coordinator.incarnation):
                return self._number(change.number, change.rank)
        raise RuntimeError(f"worker {coordinator.rank} cannot join: no member has admitted it")

    def _number(self, entry: int, rank: int) -> int:
        return entry * self._coordinator.world_size + rank
