"""Partners in asynchronous gossip, in which each rank has its own step counter and rounds.

A rank first sends a request to the partner that the schedule draws for it at its own step. Ranks of equal speed that
draw each other, as under ``matching``, therefore send requests to each other. If the partner is in another exchange,
the rank tries a neighbour under the same schedule that it has not tried in this round.

Under ``hierarchical``, that neighbour is on another node only if the partner is. Two ranks of different nodes may ask
each other at different times, so a node can send a little more than one snapshot per step.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np

from lightning_gossip.rules.node_pairs import Nodes
from lightning_gossip.rules.topologies import (
    ExponentialPeers,
    HierarchicalPeers,
    Peers,
    RingPeers,
    Schedule,
    WeightedPeers,
    peer_probabilities,
)

TRIES = 3
"""Maximum number of ranks that get a request in one round."""


@dataclass
class OwnRounds:
    """Rounds of one rank: whether it sends a request in a round, and whether a round had no exchange.

    If a rank is in an exchange when its round begins, that exchange counts for the round. If it took part in a second
    exchange in the previous round, because another rank sent a request, that one counts for the present round. Ranks of
    equal speed therefore exchange as often as in synchronous gossip.

    Args:
        in_pairs: whether an exchange counts for both ranks, not only for the rank that sent the request.
    """

    in_pairs: bool
    _before: int | None = None  # number of exchanges before the current round

    def begin(self, exchanges: int, under_way: bool) -> tuple[bool, bool]:
        """Begin a round. Return whether to send a request, and whether the previous round had no exchange.

        Args:
            exchanges: number of exchanges of this rank so far.
            under_way: whether an exchange is in progress.
        """
        since = None if self._before is None else exchanges - self._before
        early = self.in_pairs and since is not None and since > 1
        self._before = exchanges - early
        return not early and not under_way, since == 0 and not under_way


def first(schedule: Schedule, step: int, rank: int, members: Sequence[int], nodes: Nodes) -> int:
    """Return the rank to which ``rank`` sends its first request in its round at ``step``; -1 for none.

    Args:
        schedule: schedule of the run; belongs to the calling thread.
        step: the rank's own step.
        rank: the requesting rank. If it is not in ``members``, because it is lost and does not know it yet, the result
            is -1.
        members: ranks that take part, in ascending order.
        nodes: the node of every rank. If the schedule does not support ``len(members)`` ranks, it draws among all.

    Raises:
        ValueError: if a custom :class:`~lightning_gossip.rules.topologies.Chooser` returns an invalid value.
    """
    if len(members) == len(nodes) or not schedule.serves(len(members)):
        chosen = _chosen(schedule, step, nodes, rank)
        return chosen if chosen in members else -1
    if rank not in members:
        return -1
    chosen = _chosen(schedule, step, tuple(nodes[member] for member in members), members.index(rank))
    return members[chosen] if chosen >= 0 else -1


def another(
    schedule: Schedule,
    step: int,
    rank: int,
    members: Sequence[int],
    tried: Collection[int],
    without: Collection[int],
    nodes: Nodes,
) -> int:
    """Return the rank for the next request after those in ``tried`` were busy; -1 for none, or after :data:`TRIES`.

    This is a pure function and may be called in any thread. A custom ``peers`` object is not called again. Arguments as
    in :func:`first`; ``without`` contains further ranks that get no request.
    """
    peers = schedule.peers
    if not isinstance(peers, Peers) or len(tried) >= TRIES or rank not in members:
        return -1
    among = list(members) if schedule.serves(len(members)) else list(range(len(nodes)))
    index = among.index(rank)
    weights = _weights(peers, schedule.seed, index, len(among))
    if isinstance(peers, HierarchicalPeers):
        round_ = schedule.round_at(step, len(among), tuple(nodes[other] for other in among))
        busy = [k for k, other in enumerate(among) if other in tried]
        weights *= peers.substitutes(index, busy, round_)
    may_be_asked = set(members).difference(tried, without)
    weights[[k for k, other in enumerate(among) if other not in may_be_asked]] = 0
    if not weights.any():
        return -1
    rng = np.random.Generator(np.random.Philox(key=schedule.seed, counter=[len(tried), rank + 1, step, 0]))
    return among[int(rng.choice(len(among), p=weights / weights.sum()))]


def neighbours(schedule: Schedule, rank: int, world_size: int) -> list[int]:
    """Return the ranks to which ``rank`` may send requests; empty for a custom ``peers`` object."""
    if not isinstance(schedule.peers, Peers) or world_size == 1:
        return []
    return np.flatnonzero(_weights(schedule.peers, schedule.seed, rank, world_size)).tolist()


def _chosen(schedule: Schedule, step: int, nodes: Nodes, rank: int) -> int:
    choices = schedule.choices(step, len(nodes), nodes)
    if choices.ndim > 1:
        raise ValueError(
            f"`peers` must choose at most one peer per rank with `asynchronous=True`, but"
            f" {type(schedule.peers).__name__} chose {choices.shape[1]} at step {step}. Choose the neighbors in turn,"
            " or use synchronous gossip."
        )
    return int(choices[rank])


def _weights(peers: Peers, seed: int, rank: int, size: int) -> np.ndarray:
    """Return the relative probability of each of ``size`` ranks to be a neighbour of ``rank``; shape ``(size,)``."""
    if isinstance(peers, WeightedPeers):
        return peer_probabilities(seed, size, peers.penalty)[rank].copy()
    if isinstance(peers, RingPeers):
        near = [(rank - 1) % size, (rank + 1) % size]
    elif isinstance(peers, ExponentialPeers):
        near = peers.neighbours(rank, size)
    else:
        near = list(range(size))
    weights = np.zeros(size)
    weights[near] = 1.0
    weights[rank] = 0.0
    return weights
