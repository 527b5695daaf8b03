"""``Replicas.batches``: dynamic load balancing and per-rank batch sizes in a custom training loop.

They are load-balanced (:mod:`~lightning_gossip.batches.batch_queue`). If ranks have different batch sizes, they divide
the samples of each step instead (:mod:`~lightning_gossip.batches.data_shard`).
"""

from __future__ import annotations

import copy
import threading
import weakref
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset
from torch.utils.hooks import RemovableHandle

from lightning_gossip.batches.batch_queue import BatchQueue
from lightning_gossip.batches.data_shard import DataShard, ShardedBatches
from lightning_gossip.batches.learning_rates import LearningRateCheck
from lightning_gossip.batches.queue_client import QueueClient
from lightning_gossip.batches.sampler import EpochOrder, check_mark, drawn, mark_of, padded
from lightning_gossip.batches.source import put_source, source_of
from lightning_gossip.coordination.store.server import set_once
from lightning_gossip.exchange.startup_checks import Comparison, of_loader
from lightning_gossip.host.attributes import changed
from lightning_gossip.membership.fixed import Membership


class LoopBatches:
    """Gives one rank its batches of a loader that all ranks have.

    Args:
        membership, comparison: the membership and the startup comparison of this rank.

    Attributes:
        progress: epochs that all ranks together had begun before the current batch.
        samples: the sample count of the batches since a step last took them, if the batch sizes differ; else 0.
        waits: whether this rank waits for the others at the end of an epoch.
    """

    def __init__(self, membership: Membership, comparison: Comparison | None = None) -> None:
        self.progress = 0.0
        self.samples = 0
        self.waits = False
        self._membership = membership
        self._comparison = comparison or Comparison(membership)
        self._client = QueueClient(membership.place.connect, membership.coordinator)
        self._joins = membership.coordinator.incarnation > 0  # the fixed ticket of its first epoch is not its own
        self._epoch = -1
        self._turn = 0
        self._sizes: dict[int, int] = {}  # of the ranks that share the current epoch; 0 for another batch sampler
        self._differ = False  # stays set while a rank is lost: it may return with its size
        self._asked: object = None  # the processes that have told their sizes
        remedy = "Compute the learning rate from `replicas.progress`."
        self._learning_rates = LearningRateCheck(membership.place.connect, membership.place.rank, remedy)
        self._optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._optimizer_hook: RemovableHandle | None = None
        with membership.coordinator.reaching_store():
            self._seed = int(set_once(membership.place.connect(), "batch_queue/seed", str(torch.initial_seed())))

    def of(self, loader: DataLoader[Any], epoch: int, donors: Mapping[str, Any] | None) -> Iterator[Any]:
        """Yield this rank's batches of an epoch; those of a joining rank from ``donors``, its donor's :meth:`position`.

        Raises:
            ValueError: if the loader has no numbered batches, or the epoch has been trained.
            RuntimeError: if ranks have different batches.
        """
        if why := _refusal(loader):
            raise ValueError(f"`loader` must be a DataLoader over the whole of a map-style dataset, but {why}.")
        if epoch <= self._epoch:
            raise ValueError(f"`epoch` must be above that of the last call, {self._epoch}, got {epoch}")
        source = source_of(loader)
        rank = self._membership.place.rank
        size = source.batch_size if type(source) is BatchSampler else 0
        self._comparison.facts |= of_loader("the training dataset", loader, loader.sampler)
        first = self._learn_sizes(size, epoch, donors)
        batches = self._draw(source, size, epoch, joins=bool(donors))
        own = BatchQueue(len(batches), self._membership.members, mark=mark_of(batches))
        queue = self._client.open(epoch, own, self._joins)
        self._epoch = epoch
        self._joins = False
        check_mark(batches, queue.mark, rank, epoch, "Use the same dataset and sampler on all.")
        numbers: Iterator[int] = iter(self._client.next, None)
        if self._differ:
            self._watch_optimizers()
            shard = DataShard.among(rank if rank in self._sizes else min(self._sizes), self._sizes)
            batches = list(ShardedBatches(batches, shard))
            numbers = iter(range(first, queue.total))
        twin = copy.copy(loader)
        vars(twin).update(in_order=True, persistent_workers=False)
        # the batches that were meant for another rank may be too large for one that joins
        put_source(twin, (batches[number][:size] if size else batches[number] for number in numbers))
        for index, batch in enumerate(twin):
            self._turn = first + index if self._differ else self._client.claimed.issued[index]
            self.samples += len(batches[self._turn][:size]) if self._differ else 0
            self.progress = epoch + self._turn / queue.total
            yield batch
            if self._differ:
                self._learning_rates.add(epoch * queue.total + self._turn, self._optimizers)
        self.progress = epoch + 1.0

    def _watch_optimizers(self) -> None:
        """Collect the optimizers that this thread steps: a custom loop does not name them."""
        thread = threading.current_thread()

        def note(optimizer: Optimizer, *arguments: Any) -> None:
            if threading.current_thread() is thread:
                self._optimizers.add(optimizer)

        if self._optimizer_hook is None:
            self._optimizer_hook = register_optimizer_step_pre_hook(note)

    def _draw(self, source: Any, size: int, epoch: int, joins: bool) -> list[Any]:
        """Return DDP's batches of an epoch or, if the batch sizes differ, the samples of each of its steps."""
        if not size:
            return drawn(source, self._seed + epoch)
        samples = drawn(source.sampler, self._seed + epoch)
        if self._differ:
            if source.drop_last:  # the samples that DDP repeats may complete a last step
                samples = padded(samples, len(self._sizes))
            return list(BatchSampler(samples, sum(self._sizes.values()), source.drop_last))
        if joins:
            size = max(self._sizes.values()) or size
        return EpochOrder(samples, size, source.drop_last).batches(self._membership.place.world_size)

    def _learn_sizes(self, size: int, epoch: int, donors: Mapping[str, Any] | None) -> int:
        """Learn the batch sizes of all ranks; return the turn of the epoch with which this rank begins."""
        membership = self._membership
        if donors:
            self._sizes = dict(donors["sizes"])
            self._differ = donors["differ"]
            return donors["turn"] if donors["epoch"] == epoch else 0
        # no barrier otherwise, so that a rank which begins an epoch late does not hold up the queue
        if self._differ or self._asked != (membership.members, membership.incarnations):
            sizes, differed = zip(*self._comparison.gather((size, self._differ)), strict=True)
            self._sizes = dict(zip(membership.members, sizes, strict=True))
            self._differ = all(sizes) and (len(set(sizes)) > 1 or any(differed))
            self._asked = membership.members, membership.incarnations
        else:
            self._sizes = dict.fromkeys(self._sizes, size)
        return 0

    def position(self) -> dict[str, Any]:
        """Return the batch sizes, and the turn of the current batch, for a joining rank."""
        return {"sizes": list(self._sizes.items()), "differ": self._differ, "epoch": self._epoch, "turn": self._turn}

    def wait_for_all(self) -> None:
        """Wait for the end of the epoch, and take part in the actions that ranks with batches request meanwhile."""
        with changed(self, waits=True):
            self._membership.wait_for_all("an epoch's end", self._run_action)

    def _run_action(self, reason: str) -> None:
        if not self._membership.actions.run(reason):
            raise RuntimeError(
                f"Rank {self._membership.place.rank} has no batches left, but other ranks wait at '{reason}'. Call it"
                " on all ranks, and outside the loop over `batches`."
            )

    def close(self) -> None:
        """End the thread that requests batches."""
        self._client.close()
        if self._optimizer_hook is not None:
            self._optimizer_hook.remove()
        if not self._membership.failed:
            self._learning_rates.finish()


def _refusal(loader: Any) -> str:
    if not isinstance(loader, DataLoader):
        return f"it is a {type(loader).__name__}"
    if isinstance(loader.dataset, IterableDataset):
        return f"{type(loader.dataset).__name__} is iterable"
    if isinstance(getattr(loader.batch_sampler, "sampler", loader.sampler), DistributedSampler):
        return "its DistributedSampler yields only one shard"
    return ""
