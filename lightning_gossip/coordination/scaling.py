"""Settings that depend on the number of ranks.

In a small run, every rank reads what all others have written, which takes the fewest round trips. That traffic grows
with the square of the number of ranks, and all of it leaves the node of the store. A large run therefore spends an
extra round trip to let one rank read for all, and polls less often.
"""

from collections.abc import Iterable

from lightning_gossip.coordination.stop import POLL

FEW = 8
"""The most ranks of a small run, and the most ranks that a waiting rank asks the store about at a time."""

WATCHED = 3
"""The number of ranks whose heartbeats each rank watches. Several neighbors may fail at once."""


def is_large(ranks: int) -> bool:
    """Return whether a run or a process group of this size counts as large."""
    return ranks > FEW


def longest_pause(ranks: int) -> float:
    """Return the most seconds between two requests of a rank that waits for the others."""
    return min(ranks / 256, 1.0) if is_large(ranks) else POLL / 10


def poll_interval(ranks: int) -> float:
    """Return the least seconds between two checks for stop messages, requested actions and failed ranks."""
    return min(ranks / 64, 1.0) if is_large(ranks) else 0.0


def successors(rank: int, ranks: Iterable[int], count: int = WATCHED) -> list[int]:
    """Return the ``count`` of ``ranks`` that follow ``rank`` in a ring."""
    return sorted((other for other in ranks if other != rank), key=lambda other: (other < rank, other))[:count]


def neighbors(rank: int, world_size: int) -> list[int]:
    """Return the ranks that ``rank`` watches (:func:`watched_by`), and those that watch it."""
    reach = WATCHED if is_large(world_size) else world_size
    return sorted({(rank + distance) % world_size for distance in range(-reach, reach + 1)} - {rank})


def watched_by(rank: int, ranks: Iterable[int], world_size: int) -> list[int]:
    """Return those of ``ranks`` whose heartbeats ``rank`` checks while it waits for all of them.

    Successors suffice in a large run: every live rank ends up waiting, and one of them precedes a dead one.
    """
    return successors(rank, ranks) if is_large(world_size) else [other for other in ranks if other != rank]
