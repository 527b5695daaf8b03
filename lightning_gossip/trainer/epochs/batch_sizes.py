"""Ranks with different batch sizes in a ``fit``: all take every step, and divide its rows in that proportion.

:mod:`~lightning_gossip.batches.share` has the rule. It applies to the order of a ``DistributedSampler``, Lightning's or
the program's own. Other loaders stay as they are.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import numpy as np
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from lightning_gossip.batches.sampler import drawn, padded
from lightning_gossip.batches.share import Share, SharedBatches
from lightning_gossip.host.attributes import changed
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.epochs.pace import FASTER
from lightning_gossip.trainer.internals import loaders
from lightning_gossip.trainer.internals.names import pl

KEY = "rows"
"""Key of an epoch's remaining rows in this package's entry in a checkpoint."""

_UNKNOWN_SIZE = 50
"""Stands for the size of batches that have none, in advice on their proportion."""


@dataclass
class SharedRows:
    """A sampler of one rank's share of the rows.

    Args:
        sampler: gives the order, with ``seed`` in place of its own.
        drop_last: whether a short last step is left out.
        rest: of a resumed ``epoch``: the rows in ``left``, and the order from the place ``first`` on.
    """

    sampler: Any
    seed: int
    share: Share
    drop_last: bool
    rest: Mapping[str, Any] = field(default_factory=dict)

    def set_epoch(self, epoch: int) -> None:
        """Pass the epoch on."""
        self.sampler.set_epoch(epoch)

    def __len__(self) -> int:
        total = len(self.sampler.dataset)
        if self._pads:
            total += -total % len(self.share.sizes)
        return self.share.count(total, self.drop_last)

    @property
    def _pads(self) -> bool:
        """Whether the samples that ``DistributedSampler`` repeats count: they may complete a last step."""
        return self.drop_last and not self.sampler.drop_last

    def __iter__(self) -> Iterator[Any]:
        total, epoch = len(self.sampler.dataset), self.sampler.epoch
        with changed(self.sampler, num_replicas=1, rank=0, num_samples=total, total_size=total, seed=self.seed):
            order = drawn(self.sampler, self.seed + epoch)  # batches of other sizes leave other random states
        yield from chain.from_iterable(SharedBatches(self.steps(order, epoch), self.share))

    def steps(self, order: Sequence[Any], epoch: int | None) -> BatchSampler:
        """Return the rows of all ranks in each step that an epoch has left; at least one step."""
        size = sum(self.share.rows)
        if self.rest and self.rest["epoch"] == epoch:
            order = [*self.rest["left"], *order[min(self.rest["first"], len(order) - size * self.drop_last) :]]
        if self._pads:
            order = padded(order, len(self.share.sizes))
        return BatchSampler(order, size, self.drop_last)


class BatchSizes:
    """The batch sizes of all ranks in one ``fit``, under a scheme in which no rank waits for another.

    Args:
        trainer: the Trainer, in ``fit``.
        membership: of this rank.
        applies: if not, the loaders stay as they are.
        resumed: returns what a checkpoint has under a key, if the current epoch continues from it; else empty.

    Attributes:
        differ: whether the ranks divide rows. It stays set while a rank is lost, which may return with its size.
    """

    def __init__(
        self, trainer: pl.Trainer, membership: Membership, applies: bool, resumed: Callable[[str], dict[str, Any]]
    ) -> None:
        self._trainer, self._membership, self._applies, self._resumed = trainer, membership, applies, resumed
        self.differ = False
        self._loaders: list[SharedRows | None] = []  # None for one whose rows cannot be divided
        self._sizes: dict[int, int] = {}  # of the last loader; 0 if unknown
        self._before = 0  # batches that count as trained before the rest of a resumed epoch

    def begin_loading(self) -> None:
        """Forget the earlier loaders. Called on all ranks before Lightning loads the training data."""
        self._loaders.clear()

    def divide(self, loader: Any, joins_queue: bool = False) -> Any:
        """Return a training loader with this rank's share of the rows, if the batch sizes differ; a collective.

        A rank that joins while batches go on demand (``joins_queue``) has the others' size until the epoch ends.
        """
        if not self._applies:
            return loader
        rank, sampler = self._membership.place.rank, self._sampler_of(loader)
        size = getattr(getattr(loader, "batch_sampler", None), "batch_size", 0)
        rest = self._resumed(KEY) if self._trainer.fit_loop.restarting else {}
        order = {"rows": 0} if sampler is None else {"rows": len(sampler.dataset), "seed": sampler.seed} | rest
        own = order | {"rank": rank, "size": size if isinstance(size, int) else 0}
        own["differ"] = self.differ or rest.get("differ", False)
        found = self._membership.gather(own, f"the batch sizes of loader {len(self._loaders)}")
        self._sizes = {each["rank"]: each["size"] for each in found}
        if sampler is None or any(each["rows"] != own["rows"] for each in found):
            self._loaders.append(None)
            return loader
        self.differ = len(set(self._sizes.values())) > 1 or any(each["differ"] for each in found)
        share = Share.among(rank, self._sizes | {rank: size})
        self._loaders.append(rows := SharedRows(sampler, found[0]["seed"], share, loader.batch_sampler.drop_last))
        if not self.differ:
            return _with(loader, batch_size=found[0]["size"]) if joins_queue else loader
        if "epoch" in found[0] and not self._membership.joining:
            rows.rest = found[0]
        return _with(loader, sampler=rows)

    def for_validation(self, loader: Any) -> Any:
        """Return a loader with the smallest batch size of all ranks, so that they take the same steps; a collective."""
        if not self._applies:
            return loader
        size = 0 if self._sampler_of(loader) is None else loader.batch_sampler.batch_size
        smallest = min(self._membership.gather(size))
        return _with(loader, batch_size=smallest) if 0 < smallest < size else loader

    def _sampler_of(self, loader: Any) -> Any:
        """Return the sampler that gives this rank an equal share of all rows; None if the loader has no such one."""
        batches = loader.batch_sampler if isinstance(loader, DataLoader) else None
        sampler: Any = getattr(batches, "sampler", None)
        if not (isinstance(batches, BatchSampler) and isinstance(sampler, DistributedSampler)):
            return None
        if type(sampler).__module__.partition(".")[0] not in ("torch", "lightning", "lightning_fabric"):
            return None
        place, members = self._membership.place, self._membership.members
        places = (place.world_size, place.rank), (len(members), members.index(place.rank))
        return sampler if (sampler.num_replicas, sampler.rank) in places else None

    def advice(self, seconds: Mapping[int, float], reason: str, may_deal: bool) -> str:
        """Return a warning with the batch sizes that suit the ``seconds`` of each rank's steps; empty if these do.

        A step keeps its number of rows, so that the training keeps its steps and its learning rate.
        """
        sizes = {rank: self._sizes.get(rank) or _UNKNOWN_SIZE for rank in seconds}
        step = sum(sizes.values()) / sum(sizes[rank] / seconds[rank] for rank in seconds)
        slowest = max(seconds, key=seconds.__getitem__)
        if not reason or step >= FASTER * seconds[slowest]:
            return ""
        suited = {rank: max(1, round(sizes[rank] * step / seconds[rank])) for rank in sorted(sizes)}
        each = ", ".join(f"{size} on rank {rank}" for rank, size in suited.items())
        how = "set `batch_size` to" if any(self._loaders) else "give data and batch sizes in the proportion"
        remedies = [f"{how} {each}"] * (suited != sizes) + ["set `dealt=True`"] * (may_deal and not self.differ)
        remedy = "; or ".join(remedies)
        return remedy and (
            f"Waiting for rank {slowest} costs {1 - step / seconds[slowest]:.0%} of the time, because every rank takes"
            f" every step: {reason}. {remedy[0].upper()}{remedy[1:]}."
        )

    # -- checkpoints --------------------------------------------------------------------------------------------------

    def state(self, queue: Mapping[str, Any] | None = None, batches: Sequence[Sequence[Any]] = ()) -> dict[str, Any]:
        """Return the remaining rows of the epoch, for a resume with any batch sizes.

        Args:
            queue, batches: the rest of the queue, and the batches that it numbers, if batches go on demand.
        """
        rows, epoch = self._loaders[0] if len(self._loaders) == 1 else None, loaders.epoch_of(self._trainer)
        progress: Any = self._trainer.fit_loop.epoch_loop.batch_progress
        if rows is None or loaders.is_stateful(self._trainer.train_dataloader):
            return {}
        if queue is None:
            done = (progress.current.processed - self._before) * sum(rows.share.rows)
            first, left = (rows.rest["first"], rows.rest["left"]) if rows.rest.get("epoch") == epoch else (0, [])
            first, left, has_ended = first + max(0, done - len(left)), left[done:], progress.is_last_batch
        else:
            # only the batches of whole steps cover a contiguous range of the order
            step = math.lcm(queue["shards"], len(self._sizes))
            end = math.ceil(queue["first"] / step) * step
            numbers = [*queue["left"], *range(len(batches))[queue["first"] : end]]
            left = np.asarray([row for number in numbers for row in batches[number]]).tolist()
            first, has_ended = end * rows.share.sizes[0], queue["first"] >= len(batches) and not left
        rest = {"epoch": epoch, "seed": rows.seed, "first": first, "left": left, "differ": self.differ}
        return {} if has_ended else {KEY: rest}

    def begin_epoch(self) -> None:
        """Set the batch counter of a resumed epoch, which has another length if its steps have more or fewer rows."""
        progress: Any = self._trainer.fit_loop.epoch_loop.batch_progress
        self._before, length = 0, self._trainer.num_training_batches
        if not (self.differ and self._trainer.fit_loop.restarting and (rows := self._loaders[0])):
            return
        if rows.rest:
            order, progress.is_last_batch = range(rows.rest["rows"]), False
            skipped = len(rows.steps(order, None)) - len(rows.steps(order, rows.rest["epoch"]))
            self._before = min(skipped, int(length) - 1)
        if rows.rest or progress.is_last_batch:
            progress.current.increment_by((self._before if rows.rest else int(length)) - progress.current.processed)


def _with(loader: DataLoader[Any], **attributes: Any) -> DataLoader[Any]:
    """Return a copy of a loader whose batch sampler has other attributes."""
    twin, batches = copy.copy(loader), copy.copy(loader.batch_sampler)
    vars(batches).update(attributes)
    vars(twin).update(batch_sampler=batches, _iterator=None)
    return twin
