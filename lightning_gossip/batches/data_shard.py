"""Division of each step's samples among ranks with different batch sizes, so that all make the same steps.

Every rank goes through the same samples in the same order, in turns. Of the samples of a turn, it keeps one batch, or
several if it accumulates more batches than others. No sample is sent to another rank.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, cycle, islice
from typing import Any


@dataclass(frozen=True)
class DataShard:
    """The part of each turn's samples that ``rank`` trains on, given the batch sizes and accumulations of all ranks.

    ``even_batches`` says that DDP would fill the last batches with the epoch's first samples, as accelerate does.
    """

    rank: int
    sizes: Sequence[int]
    accumulations: Sequence[int]
    even_batches: bool = field(default=False, kw_only=True)

    @staticmethod
    def among(rank: int, sizes: Mapping[int, int]) -> DataShard:
        """Return the data shard of ``rank`` among ranks that accumulate alike, given their batch sizes by rank."""
        return DataShard(list(sizes).index(rank), list(sizes.values()), [1] * len(sizes))

    @property
    def is_equal(self) -> bool:
        """Whether all ranks have the same batch size and accumulation."""
        return len(set(self.sizes)) == len(set(self.accumulations)) == 1

    @property
    def turns(self) -> int:
        """Number of turns in a step."""
        return math.gcd(*self.accumulations)

    @property
    def turn_sizes(self) -> list[int]:
        """Number of samples in a turn, by rank."""
        return [size * count // self.turns for size, count in zip(self.sizes, self.accumulations, strict=True)]

    def of(self, samples: Sequence[Any], spare: Sequence[Any]) -> list[list[Any]]:
        """Return this rank's batches of a turn.

        A short last turn is divided in the same proportion, but no batch is empty, and none has a single sample unless
        DDP's would: BatchNorm cannot train on one. ``spare`` samples are added only as far as that requires or, with
        equal shards, until all batches have one size, as under DDP.
        """
        owners = [rank for rank, count in enumerate(self.accumulations) for _ in range(count // self.turns)]
        sizes = [-(-len(samples) * self.sizes[rank] // sum(self.turn_sizes)) for rank in owners]
        if samples and not self.is_equal:
            fewest = min(2, *self.sizes) if self.even_batches or len(samples) > len(owners) else 1
            sizes = [max(size, fewest) for size in sizes]
            while sum(sizes) > len(samples) and max(sizes) > fewest:
                sizes[sizes.index(max(sizes))] -= 1
        first = owners.index(self.rank)
        own = islice(chain(samples, cycle(spare)), sum(sizes[:first]), None)
        return [list(islice(own, size)) for size in sizes[first : first + owners.count(self.rank)]]

    def count(self, samples: int, drop_last: bool) -> int:
        """Return how many of an epoch's ``samples`` this rank gets, counting the gaps between short batches."""
        turns, rest = divmod(samples, sum(self.turn_sizes))
        *batches, last = self.of(range(0 if drop_last else rest), [0])
        return turns * self.turn_sizes[self.rank] + (len(batches) * self.sizes[self.rank] + len(last) if last else 0)


class ShardedBatches:
    """A data shard of each batch of a batch sampler, with the attributes of accelerate's ``BatchSamplerShard``."""

    def __init__(self, batch_sampler: Any, shard: DataShard) -> None:
        self.batch_sampler = batch_sampler
        self.batch_size = sum(shard.turn_sizes)
        self._shard = shard

    def __len__(self) -> int:
        return len(self.batch_sampler) * len(self._shard.of([], []))

    def __iter__(self) -> Iterator[list[Any]]:
        first: Sequence[Any] = ()
        for turn in self.batch_sampler:
            first = first or turn
            yield from self._shard.of(turn, first if self._shard.even_batches else turn)
