"""Training data of a rank that joins during an epoch: from its donor's position, as many batches as the donor has left.

Ranks that make their steps together must finish an epoch at the same step, or agree in advance that they do not. The
other ranks have already agreed. The joining rank therefore uses the data shard of its own rank slot, but only as many
batches of it as its donor has left.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from lightning_gossip.batches.sampler import length_of, put_source, source_of


class RemainingBatches:
    """Iterates over the batches or samples of ``own`` from position ``taken`` to ``length``.

    ``own`` is restarted if it is shorter. All other attributes are those of ``own``.

    Args:
        own: the original source of batches or samples.
        taken: number of items to skip.
        length: total number of items, including the skipped ones.
    """

    def __init__(self, own: Iterable[Any], taken: int, length: int) -> None:
        self.own = own
        self._taken = taken % max(length, 1)  # the shorter one of several loaders is iterated more than once
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        return islice(_around(self.own), self._taken, self._length)

    def __getattr__(self, name: str) -> Any:
        if name == "own":  # an object that is being copied has no attributes yet
            raise AttributeError(name)
        return getattr(self.own, name)


class TrainingData:
    """Training loaders of a rank.

    Attributes:
        lengths: number of batches of each loader; None if unknown.
    """

    def __init__(self) -> None:
        self.lengths: list[int | None] = []
        self._changed: list[tuple[DataLoader[Any], Any]] = []

    def begin_loading(self) -> None:
        """Forget the earlier loaders and restore them. Called before Lightning loads data."""
        self.lengths.clear()
        for loader, own in self._changed:
            put_source(loader, own)
        self._changed.clear()

    def position_loader(self, loader: Any, taken: int, lengths: Sequence[int | None]) -> Any:
        """Record the next loader and return it, after the batches that a donor has ``taken`` of its ``lengths``."""
        length, index = length_of(loader), len(self.lengths)
        if length is not None and index < len(lengths) and (wanted := lengths[index]) is not None:
            loader, length = self._from(loader, taken, wanted), wanted
        self.lengths.append(length)
        return loader

    def _from(self, loader: Any, taken: int, length: int) -> Any:
        if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
            return RemainingBatches(loader, taken, length)
        own = source_of(loader)
        self._changed.append((loader, own))
        put_source(loader, RemainingBatches(own, taken, length))
        return loader


def _around(batches: Iterable[Any]) -> Iterator[Any]:
    found = True
    while found:
        found = False
        for batch in batches:
            found = True
            yield batch
