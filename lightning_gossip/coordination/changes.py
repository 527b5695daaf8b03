"""The ranks of a run, and the entries that record a lost or joined rank (``strategy.changes``)."""

from dataclasses import dataclass

LOST = "lost"
LEFT = "left"
JOINING = "joining"
JOINED = "joined"


@dataclass(frozen=True)
class Change:
    """One entry of the log.

    Attributes:
        number: the number of the entry, from 1.
        kind: ``"lost"``, ``"left"``, ``"joining"`` or ``"joined"``.
        rank: the rank that the entry is about.
        incarnation: the incarnation of that rank's process: the number of processes that were there, or were expected,
            before it.
        by: the rank that wrote it.
        step: the step of that rank's exchange; if it takes no part yet, the largest step that a member has published.
        cause: the cause, in words.
    """

    number: int
    kind: str
    rank: int
    incarnation: int
    by: int
    step: int
    cause: str

    @property
    def ends(self) -> bool:
        """Whether this entry removes the rank's process from the members."""
        return self.kind in (LOST, LEFT)

    def __str__(self) -> str:
        cause = f"({self.cause})" if self.ends else self.cause
        return f"rank {self.rank} {self.kind} at step {self.step:,} {cause}"


class FixedMembers:
    """A log of members that stays empty, so that all ranks take part. Fault tolerance extends it."""

    def __init__(self, world_size: int, replica_size: int = 1) -> None:
        self.world_size = world_size
        self.replica_size = replica_size
        self.changes: list[Change] = []

    @property
    def length(self) -> int:
        """Number of entries that were read."""
        return len(self.changes)

    @property
    def present(self) -> tuple[int, ...]:
        """The ranks that take part, by seniority."""
        return tuple(range(self.world_size))

    @property
    def active(self) -> tuple[int, ...]:
        """The :attr:`present` ranks that train already."""
        return self.present

    def incarnation(self, rank: int) -> int:
        """Return how often ``rank`` has been restarted."""
        return 0
