"""Ranks with different batch sizes in a ``fit``: all take every step, and divide its samples in that proportion.

:mod:`~lightning_gossip.batches.data_shard` has the rule. It applies to the order of a ``DistributedSampler``,
Lightning's or the script's own. Other loaders stay as they are. Checkpoints record the position in that order, so a
resumed epoch continues with any batch sizes and any number of ranks.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypedDict, cast

import numpy as np
from torch.utils.data import DistributedSampler

from lightning_gossip.batches.batch_queue import QueuePosition
from lightning_gossip.batches.data_shard import DataShard
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.data.samplers import (
    RemainingSamples,
    ResumedBatches,
    ShardSampler,
    distributed_sampler_of,
    with_batch_sampler,
    with_batches,
)
from lightning_gossip.trainer.epochs.throttle import FASTER
from lightning_gossip.trainer.internals import loaders
from lightning_gossip.trainer.internals.names import pl, rank_zero_warn

KEY = "rows"
"""Key of an epoch's remaining samples in this package's entry in a checkpoint."""

_UNKNOWN_SIZE = 50
"""The batch size that advice assumes for a loader without a ``batch_size``."""


class SavedPosition(TypedDict, total=False):
    """What a checkpoint has under ``KEY``; empty if no epoch is resumed.

    Attributes:
        epoch, first, left: as in :class:`~lightning_gossip.trainer.data.samplers.RemainingSamples`.
        seed: of the sampler's order.
        differ: whether the ranks divided the samples by batch size.
        samples: the length of the dataset. None if it is unknown.
    """

    epoch: int
    seed: int
    first: int
    left: list[Any]
    differ: bool
    samples: int | None


@dataclass(frozen=True)
class _RankLoader:
    """What a rank tells the others about a training loader.

    Attributes:
        size: its batch size; 0 if unknown.
        differ: whether the ranks have divided samples before.
        total: the length of its dataset; 0 if its samples cannot be divided.
        seed: of the sampler's order.
        epoch, first, left: where the rank's checkpoint stopped. ``epoch`` is None if no epoch is resumed.
    """

    rank: int
    size: int
    differ: bool
    total: int = 0
    seed: int = 0
    epoch: int | None = None
    first: int = 0
    left: list[Any] = field(default_factory=list)


class BatchSizes:
    """The batch sizes of all ranks in one ``fit``, under a scheme in which no rank waits for another.

    Args:
        applies: False with ``load_balancing=True``, where all ranks have one batch size, and the queue is resumed.
        resumed: returns what a checkpoint has under a key, if the current epoch continues from it; else empty.

    Attributes:
        differ: whether the ranks divide samples. It stays set while a rank is lost, which may return with its size.
    """

    def __init__(
        self, trainer: pl.Trainer, membership: Membership, applies: bool, resumed: Callable[[str], dict[str, Any]]
    ) -> None:
        self._trainer = trainer
        self._membership = membership
        self._applies = applies
        self._resumed = resumed
        self.differ = False
        self._loaders: list[ShardSampler | None] = []  # None for one whose samples cannot be divided
        self._sizes: dict[int, int] = {}  # of the last loader; 0 if unknown
        self._resumed_batches: ResumedBatches | None = None
        self._before = 0  # batches that count as trained before the rest of a resumed epoch

    def begin_loading(self) -> None:
        """Forget the earlier loaders. Called on all ranks before Lightning loads the training data."""
        self._loaders.clear()
        self._resumed_batches = None

    def divide(self, loader: Any) -> Any:
        """Return a training loader with this rank's shard of the samples, if the batch sizes differ; a collective."""
        rank = self._membership.place.rank
        sampler = distributed_sampler_of(loader, self._membership)
        size = getattr(getattr(loader, "batch_sampler", None), "batch_size", 0)
        own = self._describe(sampler, size if isinstance(size, int) else 0)
        found = self._loaders_of_all(own)
        self._sizes = {each.rank: each.size for each in found}
        if sampler is None:
            self._warn_of_undivided(loader)
        if sampler is None or any(each.total != own.total for each in found):
            self._loaders.append(None)
            return loader
        leader = found[0]
        self.differ = len(set(self._sizes.values())) > 1 or any(each.differ for each in found)
        shard = DataShard.among(rank, self._sizes | {rank: size})
        sharded = ShardSampler(sampler, leader.seed, shard, loader.batch_sampler.drop_last)
        self._loaders.append(sharded)
        if not self.differ:
            return loader
        if leader.epoch is not None and not self._membership.joining:
            sharded.rest = RemainingSamples(leader.epoch, leader.first, leader.left, leader.total)
        return with_batches(loader, sampler=sharded)

    def _loaders_of_all(self, own: _RankLoader) -> list[_RankLoader]:
        if not self._applies:
            return [replace(own, rank=rank) for rank in self._membership.members]
        gathered = self._membership.gather(vars(own), f"the batch sizes of loader {len(self._loaders)}")
        return [_RankLoader(**fields) for fields in gathered]

    def _describe(self, sampler: Any, size: int) -> _RankLoader:
        rank = self._membership.place.rank
        saved = self._saved_position()
        differ = self.differ or saved.get("differ", False)
        if sampler is None:
            return _RankLoader(rank, size, differ)
        return _RankLoader(
            rank,
            size,
            differ,
            total=len(sampler.dataset),
            seed=saved.get("seed", sampler.seed),
            epoch=saved.get("epoch"),
            first=saved.get("first", 0),
            left=saved.get("left", []),
        )

    def _saved_position(self) -> SavedPosition:
        return cast(SavedPosition, self._resumed(KEY) if self._applies and self._trainer.fit_loop.restarting else {})

    def continue_epoch(self, loader: Any) -> Any:
        """Return a loader for equal steps and equal batch sizes that skips what a resumed epoch has trained."""
        sharded = self._loaders[0] if len(self._loaders) == 1 else None
        saved = self._saved_position()
        if sharded is None or not saved.get("first") or self._membership.joining:
            return loader
        if any(map(loaders.is_stateful, (loader, loader.batch_sampler, loaders.wrapped_by(sharded.sampler)))):
            return loader  # it restores its own position
        total = len(sharded.sampler.dataset)
        if saved.get("samples") not in (None, total):
            return loader  # the position refers to another dataset
        sharded.rest = RemainingSamples(saved["epoch"], saved["first"], saved["left"], total)
        sharded.seed = saved["seed"]
        self._resumed_batches = ResumedBatches(loader.batch_sampler, sharded, sharded.rest)
        return with_batch_sampler(loader, self._resumed_batches)

    @property
    def are_unequal(self) -> bool:
        """Whether the ranks have different batch sizes, also if their samples cannot be divided accordingly."""
        return self.differ or len(set(self._sizes.values())) > 1

    def _warn_of_undivided(self, loader: Any) -> None:
        sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
        if isinstance(sampler, DistributedSampler) and self.are_unequal:
            rank_zero_warn(
                f"The ranks have the batch sizes {list(self._sizes.values())}, but `{type(sampler).__name__}` chooses"
                " each rank's samples itself, so they are not divided in that proportion. Use torch's"
                " `DistributedSampler`, or give each rank samples in proportion to its batch size."
            )

    def advice(self, seconds: Mapping[int, float], may_balance: bool) -> str:
        """Return a warning with the batch sizes that suit the ``seconds`` of each rank's steps; empty if these do.

        A step keeps its number of samples, so that the run keeps its steps and its learning rate.
        """
        sizes = {rank: self._sizes.get(rank) or _UNKNOWN_SIZE for rank in seconds}
        step = sum(sizes.values()) / sum(sizes[rank] / seconds[rank] for rank in seconds)
        slowest = max(seconds, key=seconds.__getitem__)
        if step >= FASTER * seconds[slowest]:
            return ""
        suited = {rank: max(1, round(sizes[rank] * step / seconds[rank])) for rank in sorted(sizes)}
        each = ", ".join(f"{size} on rank {rank}" for rank, size in suited.items())
        how = "set `batch_size` to" if any(self._loaders) else "give data and batch sizes in the proportion"
        remedies = [f"{how} {each}"] if suited != sizes else []
        if may_balance and not self.differ:
            remedies.append("set `load_balancing=True`")
        remedy = "; or ".join(remedies)
        return remedy and (
            f"Waiting for rank {slowest} costs {1 - step / seconds[slowest]:.0%} of the time, because every rank takes"
            f" every step. {remedy[0].upper()}{remedy[1:]}."
        )

    # -- checkpoints --------------------------------------------------------------------------------------------------

    def state(self, queue: QueuePosition | None = None, batches: Sequence[Sequence[Any]] = ()) -> dict[str, Any]:
        """Return the remaining samples of the epoch, for a resume with any batch sizes.

        Args:
            queue, batches: the rest of the queue, and the batches that it numbers, if batches are load-balanced.
        """
        sharded = self._loaders[0] if len(self._loaders) == 1 else None
        if sharded is None or loaders.is_stateful(self._trainer.train_dataloader):
            return {}
        rest = self._rest_of_shards(sharded) if queue is None else self._rest_of_queue(sharded, queue, batches)
        if rest is None:
            return {}
        position = SavedPosition(
            epoch=rest.epoch,
            seed=sharded.seed,
            first=rest.first,
            left=rest.left,
            differ=self.differ,
            samples=rest.total,
        )
        return {KEY: position}

    def _rest_of_shards(self, sharded: ShardSampler) -> RemainingSamples | None:
        """Return what an epoch with fixed shards has not trained; None if it has ended."""
        progress: Any = self._trainer.fit_loop.epoch_loop.batch_progress
        if progress.is_last_batch:
            return None
        epoch = loaders.epoch_of(self._trainer)
        total = len(sharded.sampler.dataset)
        start = sharded.rest
        if start is None or start.epoch != epoch:
            start = RemainingSamples(epoch, first=0, left=[], total=total)
        done = (progress.current.processed - self._before) * sum(sharded.shard.turn_sizes)
        first = start.first + max(0, done - len(start.left))
        left = start.left[done:]
        if done and not self.differ and loaders.wrapped_by(sharded.sampler) is not None:
            # the script's own sampler drew from random numbers that a resumed run does not have
            left = np.asarray([*left, *sharded.last_order()[first:]]).tolist()
            first = total
        return RemainingSamples(epoch, first, left, total)

    def _rest_of_queue(
        self, sharded: ShardSampler, queue: QueuePosition, batches: Sequence[Sequence[Any]]
    ) -> RemainingSamples | None:
        """Return what a load-balanced epoch has not trained; None if it has ended."""
        # only the batches of whole steps cover a contiguous range of the order
        step = math.lcm(queue["shards"], len(self._sizes))
        end = math.ceil(queue["first"] / step) * step
        numbers = [*queue["left"], *range(len(batches))[queue["first"] : end]]
        left = np.asarray([index for number in numbers for index in batches[number]]).tolist()
        if queue["first"] >= len(batches) and not left:
            return None
        first = end * sharded.shard.sizes[0]
        return RemainingSamples(loaders.epoch_of(self._trainer), first, left, len(sharded.sampler.dataset))

    def begin_epoch(self, is_balanced: bool) -> None:
        """Set the batch counter of a resumed epoch, whose length changes with the number of samples per step."""
        progress: Any = self._trainer.fit_loop.epoch_loop.batch_progress
        length = self._trainer.num_training_batches
        self._before = 0
        if not self._trainer.fit_loop.restarting or not self._loaders:
            return
        sharded = self._loaders[0]
        if not sharded:
            return
        if sharded.rest is not None:
            self._before = min(self._skipped(sharded, sharded.rest), int(length) - 1)
            progress.is_last_batch = False
            progress.current.increment_by(self._before - progress.current.processed)
        elif progress.is_last_batch and not is_balanced:
            progress.current.increment_by(int(length) - progress.current.processed)

    def _skipped(self, sharded: ShardSampler, rest: RemainingSamples) -> int:
        """Return the number of batches that count as trained when a resumed epoch continues."""
        trainer, resumed = self._trainer, self._resumed_batches
        if resumed is None:
            order = range(rest.total)
            return len(sharded.steps(order, None)) - len(sharded.steps(order, rest.epoch))
        limit = trainer.limit_train_batches
        if isinstance(limit, int) and limit < len(resumed):
            # the epoch has this many steps on any number of ranks
            progress: Any = trainer.fit_loop.epoch_loop.batch_progress.current
            return max(int(progress.processed), limit - (len(resumed) - resumed.skipped))
        return resumed.skipped
