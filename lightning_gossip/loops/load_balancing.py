"""Dynamic load balancing in a custom training loop: a rank takes the next batch whenever it is ready for one.

The batches are those of DDP, and their numbers come from a queue (:mod:`~lightning_gossip.batches.batch_queue`).
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from lightning_gossip.batches.queue_client import QueueClient
from lightning_gossip.batches.sampler import EpochOrder
from lightning_gossip.loops.turns import Load, Turn, at_most


@dataclass(frozen=True)
class BalancedEpoch:
    """One rank's part of an epoch whose batches go to whichever rank asks first.

    Attributes:
        client: of the epoch's queue.
        size: this rank's batch size; 0 for a batch sampler of another class.
        common_size: the size of the epoch's batches, which may differ from that of a rank that joins.
    """

    client: QueueClient
    world_size: int
    size: int
    common_size: int

    def draw(self, samples: list[Any], drop_last: bool) -> list[Any]:
        """Return the batches that DDP would form of ``samples``, for all ranks."""
        return EpochOrder(samples, self.common_size, drop_last).batches(self.world_size)

    def turns(self, batches: list[Any], load: Load) -> Iterator[Turn]:
        """Yield those of ``batches`` that the queue gives to this rank."""
        numbers = iter(self.client.next, None)
        own = (at_most(self.size, batches[number]) for number in numbers)
        for index, batch in enumerate(load(own)):
            yield Turn(self.client.claimed.issued[index], batch)
