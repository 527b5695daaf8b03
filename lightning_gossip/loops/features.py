"""The one place that knows the optional features of custom loops. ``strategies/features.py`` is that of strategies."""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta

from lightning_gossip.exchange.followed_buffers import follow_buffers
from lightning_gossip.exchange.placement import place_state
from lightning_gossip.exchange.run import Attach
from lightning_gossip.exchange.watched_edits import watch_edits
from lightning_gossip.loops.fixed_ranks import FixedRanks
from lightning_gossip.membership.replica_size import ReplicaGroup


@dataclass
class Features:
    """The parts of a loop that options replace or add to.

    Attributes:
        ranks: connects this process to the others.
        attachments: wrap the exchange, the innermost first.
        create_group: connects the ranks of a replica; None if one rank trains it.
    """

    ranks: FixedRanks
    attachments: list[Attach] = field(default_factory=list)
    create_group: Callable[..., ReplicaGroup] | None = None


def select_features(min_replicas: int | None, lost_after: timedelta, size: int, orthogonalize: float) -> Features:
    """Import the features that a loop's arguments select; ``size`` is the number of ranks in a replica."""
    features = Features(FixedRanks())
    if min_replicas is not None:
        from lightning_gossip.exchange.gossip.broken_links import reconnect_partners
        from lightning_gossip.loops.elastic_ranks import ElasticRanks

        features.ranks = ElasticRanks(min_replicas, lost_after, size)
        features.attachments.append(reconnect_partners)
    if orthogonalize:
        from lightning_gossip.exchange.orthogonalizer import Orthogonalizer

        features.attachments.append(Orthogonalizer.attach)
    if size > 1:
        from lightning_gossip.exchange.shared_replica import share_replica
        from lightning_gossip.membership.replica_group import create_group

        features.create_group = create_group
        features.attachments.append(share_replica)
    features.attachments.append(follow_buffers)
    features.attachments.append(watch_edits)
    features.attachments.append(place_state)
    return features
