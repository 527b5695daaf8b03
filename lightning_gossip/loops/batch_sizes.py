"""Per-rank batch sizes in a custom training loop: all ranks take every step, and divide its samples by their sizes.

:mod:`~lightning_gossip.batches.data_shard` says which samples a rank gets.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from torch.utils.data import BatchSampler

from lightning_gossip.batches.data_shard import DataShard, ShardedBatches
from lightning_gossip.batches.sampler import padded
from lightning_gossip.loops.turns import Load, Turn, at_most


@dataclass(frozen=True)
class DividedEpoch:
    """One rank's part of an epoch in which each rank trains on its shard of every step.

    Attributes:
        size: this rank's batch size; 0 for a batch sampler of another class.
        sizes: the batch sizes of the ranks that share the epoch. One that joins is not among them, and takes the shard
            of the first.
        first: the step of the epoch with which this rank begins.
        after_step: called with the number of a step in the whole run, once the loop has trained on it.
    """

    rank: int
    size: int
    sizes: dict[int, int]
    epoch: int
    first: int
    after_step: Callable[[int], None]

    def draw(self, samples: list[Any], drop_last: bool) -> list[Any]:
        """Return the samples of each step, for all ranks together."""
        if drop_last:  # the samples that DDP repeats may complete a last step
            samples = padded(samples, len(self.sizes))
        return list(BatchSampler(samples, sum(self.sizes.values()), drop_last))

    def turns(self, batches: list[Any], load: Load) -> Iterator[Turn]:
        """Yield this rank's shard of each of ``batches``."""
        owner = self.rank if self.rank in self.sizes else min(self.sizes)
        shards = list(ShardedBatches(batches, DataShard.among(owner, self.sizes)))
        own = (at_most(self.size, shards[number]) for number in range(self.first, len(batches)))
        for number, batch in enumerate(load(own), start=self.first):
            yield Turn(number, batch, samples=min(len(shards[number]), self.size))
            self.after_step(self.epoch * len(batches) + number)
