"""The graph of one gossip round: its representation as an array, and the mixing weights that are stable on it."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

Choices = NDArray[np.int64]
"""Entry ``i`` is the rank that rank ``i`` chose, or -1 where it chose none. Shape ``(world_size,)``.

If a rank chose several, entry ``i`` is a row of ascending ranks, padded with -1. Shape ``(world_size, most)``.
"""

Neighbors = Sequence[int | Iterable[int]] | Mapping[int, int | Iterable[int]]
"""The peer or the peers of each rank, as a custom topology returns them."""


def as_choices(given: Any, world_size: int) -> Choices:
    """Return the result of a custom topology as an array.

    Raises:
        ValueError: with the part of ``given`` that is invalid.
    """
    entries = _plain(given)
    if isinstance(entries, Mapping) and entries.keys() == set(range(world_size)):
        entries = [entries[rank] for rank in range(world_size)]
    if not isinstance(entries, Sequence) or len(entries) != world_size:
        raise ValueError(f"it returned {given!r}")
    rows = [_row(_plain(entry), rank, world_size) for rank, entry in enumerate(entries)]
    most = max(1, *map(len, rows))
    choices = np.array([row + [-1] * (most - len(row)) for row in rows], dtype=np.int64)
    return choices if most > 1 else choices[:, 0]


def chosen_by(choices: Choices, rank: int) -> tuple[int, ...]:
    """Return the ranks that ``rank`` chose, ascending."""
    row = choices[rank : rank + 1]
    return tuple(row[row >= 0].tolist())


def choosers_of(choices: Choices, rank: int) -> tuple[int, ...]:
    """Return the ranks that chose ``rank``, ascending."""
    return tuple((choices == rank).nonzero()[0].tolist())


def spectral_limit(rounds: Sequence[Choices]) -> float:
    """Return the α below which elastic gossip amplifies no difference between replicas, on average over ``rounds``.

    A round with the graph Laplacian L multiplies the replicas by I − αL, so the condition is α E[L²] ≤ 2 E[L]. On a
    fixed graph, that is α ≤ 2 / λ, with the largest eigenvalue λ of L.
    """
    total, squares = np.zeros((2, len(rounds[0]), len(rounds[0])))
    for laplacian in map(_laplacian, rounds):
        total += laplacian
        squares += laplacian @ laplacian
    if not total.any():
        return 1.0
    inverse = np.linalg.pinv(total, rcond=1e-10, hermitian=True)
    return 2 / float(np.linalg.eigvals(inverse @ squares).real.max())


def _laplacian(choices: Choices) -> NDArray[np.float64]:
    adjacency = np.zeros((len(choices), len(choices)))
    choosers = (choices >= 0).nonzero()[0]
    chosen = choices[choices >= 0]
    adjacency[choosers, chosen] = adjacency[chosen, choosers] = 1
    return np.diag(adjacency.sum(axis=1)) - adjacency


def _row(entry: Any, rank: int, world_size: int) -> list[int]:
    peers = list(map(_plain, entry)) if isinstance(entry, Iterable) else [entry]
    for peer in peers:
        if not isinstance(peer, int) or isinstance(peer, bool) or peer == rank or not -1 <= peer < world_size:
            raise ValueError(f"rank {rank} chose {peer!r}")
    return sorted(set(peers) - {-1})


def _plain(value: Any) -> Any:
    """Return arrays, tensors and their elements as Python's lists and numbers."""
    return np.asarray(value).tolist() if hasattr(value, "__array__") else value
