"""``Replicas.batches``: what both ways to give the ranks of a custom training loop their batches have in common.

Ranks with equal batch sizes take whole batches from a queue (:mod:`.load_balancing`). Ranks with different ones divide
the samples of each step (:mod:`.batch_sizes`). The ranks compare their sizes, and so choose, before each epoch.
"""

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from lightning_gossip.batches.batch_queue import BatchQueue
from lightning_gossip.batches.learning_rates import LearningRateCheck
from lightning_gossip.batches.queue_client import QueueClient
from lightning_gossip.batches.sampler import check_mark, drawn, mark_of
from lightning_gossip.batches.source import put_source, source_of
from lightning_gossip.coordination.store.server import set_once
from lightning_gossip.exchange.startup_checks import Comparison, of_loader
from lightning_gossip.host.attributes import changed
from lightning_gossip.loops.batch_sizes import DividedEpoch
from lightning_gossip.loops.load_balancing import BalancedEpoch
from lightning_gossip.membership.fixed import Membership


class LoopBatches:
    """Gives one rank its batches of a loader that all ranks have.

    Args:
        membership, comparison: the membership and the startup comparison of this rank.
        optimizers: returns the loop's optimizers, whose learning rates are compared if the batch sizes differ.

    Attributes:
        progress: epochs that all ranks together had begun before the current batch.
        samples: the sample count of the batches since a step last took them, if the batch sizes differ; else 0.
        waits: whether this rank waits for the others at the end of an epoch.
    """

    def __init__(
        self, membership: Membership, comparison: Comparison, optimizers: Callable[[], Iterable[Optimizer]]
    ) -> None:
        self.progress = 0.0
        self.samples = 0
        self.waits = False
        self._membership = membership
        self._comparison = comparison
        self._client = QueueClient(membership.place.connect, membership.coordinator)
        self._joins = membership.coordinator.incarnation > 0  # the fixed ticket of its first epoch is not its own
        self._epoch = -1
        self._turn = 0
        self._sizes: dict[int, int] = {}  # of the ranks that share the current epoch; 0 for another batch sampler
        self._differ = False  # stays set while a rank is lost: it may return with its size
        self._asked: object = None  # the processes that have told their sizes
        remedy = "Compute the learning rate from `replicas.progress`."
        self._learning_rates = LearningRateCheck(membership.place.connect, membership.place.rank, remedy)
        self._optimizers = optimizers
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
        size = source.batch_size if type(source) is BatchSampler else 0
        self._comparison.facts |= of_loader("the training dataset", loader, loader.sampler)
        first = self._learn_sizes(size, epoch, donors)
        division = self._division(size, epoch, first, joins=bool(donors))
        seed = self._seed + epoch
        batches = division.draw(drawn(source.sampler, seed), source.drop_last) if size else drawn(source, seed)
        total = self._open(epoch, batches)
        for turn in division.turns(batches, partial(_loaded, loader)):
            self._turn = turn.number
            self.samples += turn.samples
            self.progress = epoch + turn.number / total
            yield turn.batch
        self.progress = epoch + 1.0

    def _division(self, size: int, epoch: int, first: int, joins: bool) -> BalancedEpoch | DividedEpoch:
        """Choose how the ranks share an epoch, in which this rank begins with the turn ``first``."""
        place = self._membership.place
        if self._differ:
            return DividedEpoch(place.rank, size, self._sizes, epoch, first, self._note_learning_rates)
        common_size = max(self._sizes.values()) if joins else size
        return BalancedEpoch(self._client, place.world_size, size, common_size or size)

    def _open(self, epoch: int, batches: list[Any]) -> int:
        """Check that all ranks have drawn these batches for the epoch; return their number."""
        own = BatchQueue(len(batches), self._membership.members, mark=mark_of(batches))
        queue = self._client.open(epoch, own, self._joins)
        self._epoch = epoch
        self._joins = False
        check_mark(batches, queue.mark, self._membership.place.rank, epoch, "Use the same dataset and sampler on all.")
        return queue.total

    def _note_learning_rates(self, step: int) -> None:
        self._learning_rates.add(step, self._optimizers())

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
        if not self._membership.failed:
            self._learning_rates.finish()


def _loaded(loader: DataLoader[Any], batches: Iterator[Any]) -> Iterable[Any]:
    """Return a copy of ``loader`` that loads these batches of indices, in their order."""
    twin = copy.copy(loader)
    vars(twin).update(in_order=True, persistent_workers=False)
    put_source(twin, batches)
    return twin


def _refusal(loader: Any) -> str:
    if not isinstance(loader, DataLoader):
        return f"it is a {type(loader).__name__}"
    if isinstance(loader.dataset, IterableDataset):
        return f"{type(loader.dataset).__name__} is iterable"
    if isinstance(getattr(loader.batch_sampler, "sampler", loader.sampler), DistributedSampler):
        return "its DistributedSampler yields only one shard"
    return ""
