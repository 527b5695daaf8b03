"""What :mod:`.load_balancing` and :mod:`.batch_sizes` share: a rank's turn in an epoch of a custom training loop."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

type Load = Callable[[Iterator[Any]], Iterable[Any]]
"""Loads batches of indices with the script's ``DataLoader``."""


class Turn(NamedTuple):
    """A batch of this rank.

    Attributes:
        number: its index in the epoch, among the batches of all ranks or, if they divide each step, among the steps.
        batch: what the loader has returned.
        samples: its sample count, if replicas are weighted by it; else 0.
    """

    number: int
    batch: Any
    samples: int = 0


def at_most(size: int, indices: Any) -> Any:
    """Cut a batch that was meant for another rank to the ``size`` of one that joins; 0 stands for an unknown size."""
    return indices[:size] if size else indices
