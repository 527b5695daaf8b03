"""Which ranks exchange with each other, if several train one replica."""

from collections.abc import Callable
from dataclasses import dataclass

from lightning_gossip.membership.fixed import Membership

MembersAt = Callable[[int], tuple[int, ...]]
"""Returns the ranks that take part in a step."""


@dataclass(frozen=True)
class RankLayout:
    """The ranks that exchange, as one of them sees it.

    Attributes:
        sharded: whether each rank holds a part of its replica, and exchanges it by itself.
    """

    membership: Membership
    sharded: bool

    @property
    def exchanging(self) -> tuple[int, ...]:
        """The ranks that exchange if no rank is lost: the first of each replica, or those with this rank's shards."""
        place, size = self.membership.place, self.membership.replica_size
        return tuple(range(place.rank % size if self.sharded else 0, place.world_size, size))

    @property
    def nodes(self) -> tuple[int, ...]:
        """For every rank, the node of its replica's first rank. All shards of a replica thus get the same partner."""
        nodes, size = self.membership.nodes, self.membership.replica_size
        return tuple(nodes[rank - rank % size] for rank in range(len(nodes)))

    def of_replicas(self, members: MembersAt) -> MembersAt:
        """Return a function like ``members`` with only the exchanging rank of complete replicas."""
        size = self.membership.replica_size

        def of_complete(step: int) -> tuple[int, ...]:
            present = set(members(step))
            ranks = enumerate(self.exchanging)
            return tuple(rank for k, rank in ranks if present.issuperset(range(k * size, (k + 1) * size)))

        return members if size == 1 else of_complete
