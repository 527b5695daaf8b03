"""Selects the parts of a custom loop that depend on its arguments. ``Run`` selects the options of a step."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

from lightning_gossip.loops.fixed_ranks import FixedRanks
from lightning_gossip.membership.replica_size import ReplicaGroup


@dataclass
class Features:
    """The parts of a loop that options replace or add to.

    Attributes:
        ranks: connects this process to the others.
        create_group: connects the ranks of a replica; None if one rank trains it.
    """

    ranks: FixedRanks
    create_group: Callable[..., ReplicaGroup] | None = None


def select_features(min_replicas: int | None, lost_after: timedelta, size: int) -> Features:
    """Import the features that a loop's arguments select; ``size`` is the number of ranks in a replica."""
    features = Features(FixedRanks())
    if min_replicas is not None:
        from lightning_gossip.loops.elastic_ranks import ElasticRanks

        features.ranks = ElasticRanks(min_replicas, lost_after, size)
    if size > 1:
        from lightning_gossip.membership.replica_group import create_group

        features.create_group = create_group
    return features
