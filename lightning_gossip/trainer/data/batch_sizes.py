"""Ranks with different batch sizes in a ``fit``: all take every step, and divide its samples in that proportion.

:mod:`~lightning_gossip.batches.data_shard` has the rule. It applies to the order of a ``DistributedSampler``,
Lightning's or the script's own. Other loaders stay as they are. Checkpoints record the position in that order, so a
resumed epoch continues with any batch sizes and any number of ranks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from torch.utils.data import DistributedSampler

from lightning_gossip.batches.data_shard import DataShard
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.data.samplers import (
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


class BatchSizes:
    """The batch sizes of all ranks in one ``fit``, under a scheme in which no rank waits for another.

    Args:
        applies: False with ``load_balancing=True``, which leaves the batch sizes as they are.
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

    def divide(self, loader: Any, joins_queue: bool = False) -> Any:
        """Return a training loader with this rank's shard of the samples, if the batch sizes differ; a collective.

        A rank that joins while batches are load-balanced (``joins_queue``) has the others' size until the epoch ends.
        """
        if not self._applies:
            return loader
        rank = self._membership.place.rank
        sampler = distributed_sampler_of(loader, self._membership)
        size = getattr(getattr(loader, "batch_sampler", None), "batch_size", 0)
        rest = self._resumed(KEY) if self._trainer.fit_loop.restarting else {}
        order = {"rows": 0} if sampler is None else {"rows": len(sampler.dataset), "seed": sampler.seed} | rest
        own = order | {"rank": rank, "size": size if isinstance(size, int) else 0}
        own["differ"] = self.differ or rest.get("differ", False)
        found = self._membership.gather(own, f"the batch sizes of loader {len(self._loaders)}")
        self._sizes = {each["rank"]: each["size"] for each in found}
        if sampler is None:
            self._warn_of_undivided(loader)
        if sampler is None or any(each["rows"] != own["rows"] for each in found):
            self._loaders.append(None)
            return loader
        self.differ = len(set(self._sizes.values())) > 1 or any(each["differ"] for each in found)
        shard = DataShard.among(rank, self._sizes | {rank: size})
        sharded = ShardSampler(sampler, found[0]["seed"], shard, loader.batch_sampler.drop_last)
        self._loaders.append(sharded)
        if not self.differ:
            return with_batches(loader, batch_size=found[0]["size"]) if joins_queue else loader
        if "epoch" in found[0] and not self._membership.joining:
            sharded.rest = found[0]
        return with_batches(loader, sampler=sharded)

    def continue_epoch(self, loader: Any) -> Any:
        """Return a loader for equal steps and equal batch sizes that skips what a resumed epoch has trained."""
        sharded = self._loaders[0] if len(self._loaders) == 1 else None
        rest = self._resumed(KEY) if self._trainer.fit_loop.restarting else {}
        if sharded is None or not rest.get("first") or self._membership.joining:
            return loader
        if any(map(loaders.is_stateful, (loader, loader.batch_sampler, loaders.wrapped_by(sharded.sampler)))):
            return loader  # it restores its own position
        total = len(sharded.sampler.dataset)
        if rest.get("samples", total) != total:
            return loader  # the position refers to another dataset
        sharded.rest, sharded.seed = rest | {"rows": total}, rest["seed"]
        self._resumed_batches = ResumedBatches(loader.batch_sampler, sharded)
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

    def advice(self, seconds: Mapping[int, float], reason: str, may_balance: bool) -> str:
        """Return a warning with the batch sizes that suit the ``seconds`` of each rank's steps; empty if these do.

        A step keeps its number of samples, so that the run keeps its steps and its learning rate.
        """
        sizes = {rank: self._sizes.get(rank) or _UNKNOWN_SIZE for rank in seconds}
        step = sum(sizes.values()) / sum(sizes[rank] / seconds[rank] for rank in seconds)
        slowest = max(seconds, key=seconds.__getitem__)
        if not reason or step >= FASTER * seconds[slowest]:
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
            f" every step: {reason}. {remedy[0].upper()}{remedy[1:]}."
        )

    # -- checkpoints --------------------------------------------------------------------------------------------------

    def state(self, queue: Mapping[str, Any] | None = None, batches: Sequence[Sequence[Any]] = ()) -> dict[str, Any]:
        """Return the remaining samples of the epoch, for a resume with any batch sizes.

        Args:
            queue, batches: the rest of the queue, and the batches that it numbers, if batches are load-balanced.
        """
        sharded = self._loaders[0] if len(self._loaders) == 1 else None
        epoch = loaders.epoch_of(self._trainer)
        progress: Any = self._trainer.fit_loop.epoch_loop.batch_progress
        if sharded is None or loaders.is_stateful(self._trainer.train_dataloader):
            return {}
        if queue is None:
            done = (progress.current.processed - self._before) * sum(sharded.shard.turn_sizes)
            resumed = sharded.rest
            is_resumed = resumed.get("epoch") == epoch
            first = resumed["first"] if is_resumed else 0
            left = resumed["left"] if is_resumed else []
            first = first + max(0, done - len(left))
            left = left[done:]
            has_ended = progress.is_last_batch
            if done and not (has_ended or self.differ) and loaders.wrapped_by(sharded.sampler) is not None:
                # the script's own sampler drew from random numbers that a resumed run does not have
                left = np.asarray([*left, *sharded.last_order()[first:]]).tolist()
                first = len(sharded.sampler.dataset)
        else:
            # only the batches of whole steps cover a contiguous range of the order
            step = math.lcm(queue["shards"], len(self._sizes))
            end = math.ceil(queue["first"] / step) * step
            numbers = [*queue["left"], *range(len(batches))[queue["first"] : end]]
            left = np.asarray([index for number in numbers for index in batches[number]]).tolist()
            first = end * sharded.shard.sizes[0]
            has_ended = queue["first"] >= len(batches) and not left
        rest = {"epoch": epoch, "seed": sharded.seed, "first": first, "left": left, "differ": self.differ}
        return {} if has_ended else {KEY: rest | {"samples": len(sharded.sampler.dataset)}}

    def begin_epoch(self, is_balanced: bool) -> None:
        """Set the batch counter of a resumed epoch, whose length changes with the number of samples per step."""
        progress: Any = self._trainer.fit_loop.epoch_loop.batch_progress
        self._before, length = 0, self._trainer.num_training_batches
        if not self._trainer.fit_loop.restarting or not self._loaders:
            return
        sharded = self._loaders[0]
        if not sharded:
            return
        if sharded.rest:
            self._before = min(self._skipped(sharded), int(length) - 1)
            progress.is_last_batch = False
            progress.current.increment_by(self._before - progress.current.processed)
        elif progress.is_last_batch and not is_balanced:
            progress.current.increment_by(int(length) - progress.current.processed)

    def _skipped(self, sharded: ShardSampler) -> int:
        """Return the number of batches that count as trained when a resumed epoch continues."""
        trainer, resumed = self._trainer, self._resumed_batches
        if resumed is None:
            order = range(sharded.rest["rows"])
            return len(sharded.steps(order, None)) - len(sharded.steps(order, sharded.rest["epoch"]))
        limit = trainer.limit_train_batches
        if isinstance(limit, int) and limit < len(resumed):
            # the epoch has this many steps on any number of ranks
            progress: Any = trainer.fit_loop.epoch_loop.batch_progress.current
            return max(int(progress.processed), limit - (len(resumed) - resumed.skipped))
        return resumed.skipped
