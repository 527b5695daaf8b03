"""Samplers that divide the order of a ``DistributedSampler`` by batch size, or continue it after a checkpoint."""

import copy
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import chain, cycle, islice
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from lightning_gossip.batches.data_shard import DataShard, ShardedBatches
from lightning_gossip.batches.sampler import drawn, is_plain, padded
from lightning_gossip.host.attributes import changed
from lightning_gossip.membership.fixed import Membership


@dataclass(frozen=True)
class RemainingSamples:
    """What a resumed epoch has not trained.

    Args:
        epoch: the resumed epoch.
        first: the index in the sampler's order from which no sample was trained.
        left: the samples before that index that were not trained.
        total: the length of the order.
    """

    epoch: int
    first: int
    left: list[Any]
    total: int


@dataclass
class ShardSampler:
    """A sampler of one rank's shard of the samples.

    Args:
        sampler: gives the order, with ``seed`` in place of its own.
        drop_last: whether a short last step is left out.
        rest: the samples that a resumed epoch has left; None if no epoch was resumed.
    """

    sampler: Any
    seed: int
    shard: DataShard
    drop_last: bool
    rest: RemainingSamples | None = None

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the ``DistributedSampler``."""
        self.sampler.set_epoch(epoch)

    def __len__(self) -> int:
        total = len(self.sampler.dataset)
        if self._pads:
            total += -total % len(self.shard.sizes)
        return self.shard.count(total, self.drop_last)

    @property
    def _pads(self) -> bool:
        """Whether the samples that ``DistributedSampler`` repeats count: they may complete a last step."""
        return self.drop_last and not self.sampler.drop_last

    def __iter__(self) -> Iterator[Any]:
        yield from chain.from_iterable(ShardedBatches(self.steps(self.order(), self.sampler.epoch), self.shard))

    def order(self) -> list[Any]:
        """Draw the samples of all ranks in the sampler's current epoch."""
        with self._undivided():
            # batches of other sizes leave other random states
            return drawn(self.sampler, self.seed + self.sampler.epoch)

    def last_order(self) -> list[Any]:
        """Return the samples of all ranks as a sampler that Lightning has wrapped drew them, without drawing again."""
        with self._undivided():
            return [self.sampler.dataset[index] for index in DistributedSampler.__iter__(self.sampler)]

    def _undivided(self) -> AbstractContextManager[None]:
        total = len(self.sampler.dataset)
        return changed(self.sampler, num_replicas=1, rank=0, num_samples=total, total_size=total, seed=self.seed)

    def remaining(self, order: Sequence[Any], rest: RemainingSamples) -> list[Any]:
        """Return the samples that a resumed epoch has left, and enough others for the step that ends an epoch."""
        samples = [*rest.left, *order[rest.first :]]
        needed = sum(self.shard.turn_sizes) if self.drop_last else 1
        return [*samples, *order[: max(0, needed - len(samples))]]

    def steps(self, order: Sequence[Any], epoch: int | None) -> BatchSampler:
        """Return the samples of all ranks in each step that an epoch has left; at least one step."""
        size = sum(self.shard.turn_sizes)
        if self.rest is not None and self.rest.epoch == epoch:
            order = self.remaining(order, self.rest)
        if self._pads:
            order = padded(order, len(self.shard.sizes))
        return BatchSampler(order, size, self.drop_last)


class ResumedBatches:
    """A batch sampler for equal batch sizes that yields only the remaining batches of a resumed epoch.

    Later epochs and all public attributes are those of the original.

    Args:
        batches: the original batch sampler.
        sharded: the order of its sampler.
        rest: the samples that the resumed epoch has left.
    """

    def __init__(self, batches: Any, sharded: ShardSampler, rest: RemainingSamples) -> None:
        self._batches = batches
        self._sharded = sharded
        self._rest = rest

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._batches, name)

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        sharded = self._sharded
        if sharded.sampler.epoch != self._rest.epoch:
            yield from self._batches
        elif is_plain(self._batches):
            yield from self._remaining(sharded.order())
        else:  # it may reorder the samples, so only its own batches tell which were trained
            yield from islice(self._batches, self.skipped, None)

    @property
    def skipped(self) -> int:
        """Number of batches by which the resumed epoch is shorter than a whole one."""
        if is_plain(self._batches):
            return len(self) - len(self._remaining(range(self._rest.total)))
        trained = int(self._rest.first) - len(self._rest.left)
        return trained // sum(self._sharded.shard.turn_sizes)

    def _remaining(self, order: Sequence[Any]) -> BatchSampler:
        sharded = self._sharded
        ranks = len(self._sharded.shard.sizes)
        samples = sharded.remaining(order, self._rest)
        each = max(1, len(samples) // ranks) if sharded.sampler.drop_last else -(-len(samples) // ranks)
        own = islice(chain(samples, cycle(order)), sharded.shard.rank, each * ranks, ranks)
        return BatchSampler(list(own), self._batches.batch_size, sharded.drop_last)


def distributed_sampler_of(loader: Any, membership: Membership) -> Any:
    """Return the sampler that gives this rank an equal shard of the dataset; None if the loader has no such one."""
    batches = loader.batch_sampler if isinstance(loader, DataLoader) else None
    sampler: Any = getattr(batches, "sampler", None)
    if not (isinstance(batches, BatchSampler) and isinstance(sampler, DistributedSampler)):
        return None
    # a subclass counts unless it chooses its samples itself
    if type(sampler).__iter__.__module__.partition(".")[0] not in ("torch", "lightning", "lightning_fabric"):
        return None
    dataset: Any = sampler.dataset
    if abs(len(sampler) * sampler.num_replicas - len(dataset)) >= sampler.num_replicas:
        return None
    place, members = membership.place, membership.members
    places = (place.world_size, place.rank), (len(members), members.index(place.rank))
    return sampler if (sampler.num_replicas, sampler.rank) in places else None


def with_batches(loader: DataLoader[Any], **attributes: Any) -> DataLoader[Any]:
    """Return a copy of a loader whose batch sampler has other attributes."""
    batches = copy.copy(loader.batch_sampler)
    vars(batches).update(attributes)
    return with_batch_sampler(loader, batches)


def with_batch_sampler(loader: DataLoader[Any], batches: Any) -> DataLoader[Any]:
    """Return a copy of a loader with another batch sampler."""
    twin = copy.copy(loader)
    vars(twin).update(batch_sampler=batches, _iterator=None)
    return twin
