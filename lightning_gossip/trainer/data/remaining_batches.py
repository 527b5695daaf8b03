"""Training data of a rank that joins during an epoch: from its donor's position, as many batches as the donor has left.

Ranks that make their steps together must finish an epoch at the same step, or agree in advance that they do not. The
other ranks have already agreed. The joining rank therefore uses the data shard of its own rank slot, but only as many
batches of it as its donor has left.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, override

from torch.utils.data import DataLoader, IterableDataset

from lightning_gossip.batches.source import length_of, put_source, source_of
from lightning_gossip.trainer.data.shards import BatchDistribution
from lightning_gossip.trainer.epochs.decisions import EpochDecisions
from lightning_gossip.trainer.epochs.logged_values import align, fingerprint
from lightning_gossip.trainer.internals import counters

_DONORS_EPOCH = "the donor's epoch"
"""Differs from every list of members, so that a rank loads its data again once it has joined."""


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
        length = length_of(loader)
        index = len(self.lengths)
        if length is not None and index < len(lengths):
            wanted = lengths[index]
            if wanted is not None:
                loader = self._from(loader, taken, wanted)
                length = wanted
        self.lengths.append(length)
        return loader

    def _from(self, loader: Any, taken: int, length: int) -> Any:
        if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
            return RemainingBatches(loader, taken, length)
        own = source_of(loader)
        self._changed.append((loader, own))
        put_source(loader, RemainingBatches(own, taken, length))
        return loader


class ElasticBatches(BatchDistribution):
    """With ``min_replicas``, shards the data again after ranks have failed or joined, and positions a joining rank."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._data = TrainingData()
        self._run.closing.callback(self._data.begin_loading)  # restores the script's loaders
        self._among: tuple[int, ...] = ()  # the members that share the data of the current epoch
        self._loaded_for: dict[bool, object] = {}  # the processes that share the data, by whether it is for training
        self._donors: tuple[int, list[int | None]] = 0, []  # of a joining rank: the batches taken, and the lengths
        self.loading.begin = self._begin_loading

    @override
    def _end_epoch(self, decisions: EpochDecisions, call_hooks: Callable[[], None]) -> None:
        trainer, membership = self._trainer, self._membership
        if membership.elastic and decisions.context.mode.has_equal_steps:  # a rank that has joined may lack some logs
            align(trainer, membership, membership.collect(fingerprint(trainer), "the end of an epoch"))
        super()._end_epoch(decisions, call_hooks)

    @override
    def is_stale(self, training: bool = True) -> bool:
        """Whether the data for ``training``, or for validation, was loaded for other members; then a collective."""
        if not self._membership.elastic or self.context is None:
            return False
        self._membership.barrier("the distribution of the data")  # even without a loader: a joining rank has none yet
        return self._loaded_for.get(training, self._processes) != self._processes

    @property
    def _processes(self) -> object:
        """What data is loaded for: the members with their incarnations, or for a joining rank its donor's epoch."""
        membership = self._membership
        return _DONORS_EPOCH if membership.joining else (membership.members, membership.incarnations)

    def _begin_loading(self, own: list[Any]) -> None:
        self._data.begin_loading()

    @override
    def distribute(self, loader: Any) -> Any:
        self._loaded_for[self._trainer.training] = self._processes
        if not self._trainer.training:
            return loader
        taken, lengths = self._donors if self._membership.joining else (0, [])
        loader = self._divide(loader)
        self._among = self._membership.members
        return self._data.position_loader(loader, taken, lengths)

    def _divide(self, loader: Any) -> Any:
        """Return this rank's part of a training loader."""
        return super().distribute(loader)

    def position(self) -> dict[str, Any]:
        """Return this rank's position in the epoch, for a joining rank."""
        return {
            "among": list(self._among),
            "taken": counters.counts_of(self._trainer).batches,
            "lengths": [] if self.is_balanced else list(self._data.lengths),
        }

    def continue_at(self, position: Mapping[str, Any]) -> None:
        """Start a joining rank at its donor's position in the epoch."""
        self._donors = position["taken"], position["lengths"]


def _around(batches: Iterable[Any]) -> Iterator[Any]:
    found = True
    while found:
        found = False
        for batch in batches:
            found = True
            yield batch
