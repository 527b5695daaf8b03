"""Pairs for ranks that share nodes (``peers="hierarchical"``), so that a node sends one snapshot per step at most.

If all ranks pair with ranks of other nodes, a node with G ranks sends G snapshots. Such a *crossing round* therefore
takes place once in G steps. The rounds in between pair the ranks of each node with each other.

``nodes`` has the node of each rank that takes part, as any numbers from 0 on.
"""

import math
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

Nodes = tuple[int, ...]
Ranks = NDArray[np.int64]
Pairs = tuple[Ranks, Ranks]
"""The first rank and the second rank of each pair."""


@lru_cache(maxsize=8)
def crossing_interval(nodes: Nodes, period: int, probability: float) -> int:
    """Return the number of rounds from one crossing round to the next.

    It is 1 if no choice of pairs makes a node send more than one snapshot per step, on average. That holds with one
    node, with one rank on each node, and from a ``period`` of G on.
    """
    sizes = np.bincount(np.array(nodes, dtype=np.int64))
    most_sent = np.minimum(sizes, len(nodes) - sizes).max(initial=0)  # each needs a partner on another node
    return max(1, math.ceil(most_sent * probability / period))


@lru_cache(maxsize=8)
def groups(nodes: Nodes) -> Ranks:
    """Return the group in which each rank finds its partners between two crossing rounds: its node.

    Ranks that are alone on their nodes form one group, because each of them may send a snapshot in every step.
    """
    node_of = np.array(nodes, dtype=np.int64)
    is_alone = np.bincount(node_of)[node_of] == 1
    return np.where(is_alone, -1, node_of)


def pairs_within(nodes: Nodes, rng: np.random.Generator) -> Pairs:
    """Return random pairs within the :func:`groups`. In a group with an odd number of ranks, one is idle."""
    group_of = groups(nodes)
    order = _sorted_by(group_of, rng.permutation(len(nodes)))
    in_order = group_of[order]
    start = np.searchsorted(in_order, in_order)
    is_second = (np.arange(len(order)) - start) % 2 == 1
    seconds = np.flatnonzero(is_second)
    return order[seconds - 1], order[seconds]


def pairs_across(nodes: Nodes, rng: np.random.Generator) -> Pairs:
    """Return random pairs, of which as many as possible span two nodes. Of an odd number of ranks, one is idle.

    The ranks line up node by node, and the first half of the line pairs with the second half. Only a node with more
    than half of the ranks has pairs of its own.
    """
    half = len(nodes) // 2
    paired = rng.permutation(len(nodes))[: 2 * half]
    place_of_node = rng.permutation(max(nodes) + 1)
    order = _sorted_by(place_of_node[np.array(nodes)], paired)
    return order[:half], order[half:]


def _sorted_by(keys: Ranks, ranks: Ranks) -> Ranks:
    return ranks[np.argsort(keys[ranks], kind="stable")]
