"""Makes the training DataLoader take its batches from a queue that all ranks share.

:mod:`~lightning_gossip.batches.batch_queue` contains the protocol.
"""

import copy
import logging
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler

from lightning_gossip.batches.batch_queue import BatchQueue, QueuePosition
from lightning_gossip.batches.queue_client import QueueClient
from lightning_gossip.batches.sampler import BalancedBatchSampler, check_mark, count_batches, draw_epoch, mark_of
from lightning_gossip.batches.source import put_source, source_of
from lightning_gossip.exchange.run import Run
from lightning_gossip.trainer.internals import loaders, uneven
from lightning_gossip.trainer.internals.names import pl, rank_zero_warn

log = logging.getLogger(__name__)

ENDLESS = 2**62
"""Number of tickets in an epoch of a stream, unless ``limit_train_batches`` sets one."""


@dataclass
class _Epoch:
    """The current epoch: its number, its batches, and how many of them this rank gets (None while unknown)."""

    number: int
    batches: list[Any]
    end: int | None = None


class LoadBalancer:
    """Hands out the batches of the training DataLoader from a queue; all ranks list them in the same order.

    The batches of an endless stream have no numbers. Each rank reads its own stream, and takes a ticket for every batch
    only to learn how far the run is.

    Args:
        resumed: returns the result of :meth:`state` if the current epoch continues from a checkpoint; else empty.
        shards: returns the number of ranks with which the run began. An epoch has DDP's batches for that number, so it
            keeps its steps when ranks fail or join.

    Attributes:
        streams: whether tickets only count the batches of each rank's own stream.
        evens_out: whether all ranks get the same number of batches, because every step contains a collective.
    """

    def __init__(
        self, trainer: pl.Trainer, run: Run, resumed: Callable[[], dict[str, Any]], shards: Callable[[], int]
    ) -> None:
        self._trainer = trainer
        self._resumed = resumed
        self._shards = shards
        self._membership = run.membership
        self._rank = run.membership.place.rank
        self._queue_client = QueueClient(run.membership.place.connect, run.membership.coordinator)
        run.closing.callback(self._queue_client.close)
        self._prefetched = 0  # batches that the loader fetches before its first step
        self._balanced: BalancedBatchSampler | None = None
        self.streams = False
        self._may_differ = False  # whether the script's own sampler sets the order
        self._iterable = False  # whether Lightning itself iterates the loader
        self._epoch: _Epoch | None = None
        self._begun: BalancedBatchSampler | None = None  # the batches with which the current epoch began
        self._offset = 0  # batches that count as fetched before this rank's first one of the current iteration
        self._iterations = 0
        self._has_begun = False  # whether an epoch of the current loader has begun
        self.evens_out = False

    @property
    def active(self) -> bool:
        """Whether the batches of the current loader are load-balanced."""
        return self._balanced is not None or self.streams

    # -- loaders ----------------------------------------------------------------------------------------------------

    def begin_loading(self) -> None:
        """Forget earlier loaders. Called on all ranks before Lightning loads the training data."""
        self._balanced = None
        self._has_begun = False
        self.streams = False

    def count_streams(self) -> None:
        """Let tickets count the batches of each rank's own stream."""
        self._queue_client.shuffle()
        self.streams = True

    def attach(self, loader: DataLoader[Any], placed: DistributedSampler[Any] | None, in_turn: bool) -> Any:
        """Return a loader that takes its batches from the queue.

        Args:
            loader: as Lightning has made it.
            placed: the sampler that Lightning has put into it, over the whole dataset; None for the script's own.
            in_turn: whether the ranks get the batches in turn, whatever their speed.
        """
        self._queue_client.shuffle()
        shard_length = len(loader)
        self._may_differ = placed is None or loaders.wrapped_by(placed) is not None
        self._prefetched = shard_length * self._trainer.world_size if in_turn else 0
        self._prefetched += loader.num_workers * (loader.prefetch_factor or 0)
        draw = partial(draw_epoch, loader, placed is None, source_of(loader))
        if placed is None:  # Lightning has made no loader of its own, and the script may use this one again
            loader = copy.copy(loader)
            vars(loader)["_iterator"] = None
        else:
            shard_length = math.ceil(count_batches(source_of(loader), self._shards()) / len(self._membership.members))
        self._balanced = BalancedBatchSampler(source_of(loader), draw, placed, shard_length, self._iterate)
        put_source(loader, self._balanced)
        loader.in_order = True  # the order of the batches tells which ones this rank has trained
        self._iterable = True  # Lightning iterates a loader right after creating it
        return loader

    def install(self, closing: ExitStack) -> None:
        """Let Lightning's loop, and its fetcher of the loaded data, find this rank's last batch."""
        uneven.end_epochs_at_last_batch(self._trainer, closing)
        if self._balanced is not None:
            uneven.measure_fetcher(loaders.fetcher_of(self._trainer), closing, self._length)

    def end_stream(self) -> None:
        """Keep fixed data shards from the next epoch on, because a stream has ended. Called on all ranks."""
        self.streams = False
        rank_zero_warn(
            "A stream has ended, so every rank takes every step from now on. Remove `load_balancing=True` to keep the"
            " ranks in step from the start."
        )

    # -- epochs -----------------------------------------------------------------------------------------------------

    def begin_epoch(self, start: Callable[[Any], None], fetcher: Any) -> None:
        """Let Lightning start an epoch, with the current iteration of the loader or with a new one."""
        if self.streams:
            start(fetcher)
            self._begin_stream(fetcher)
            return
        self._iterable = True
        try:
            start(fetcher)
            if self._epoch is None or self._epoch.number != loaders.epoch_of(self._trainer):
                iter(fetcher)  # training resumed at the end of an epoch, whose batches are trained
        finally:
            self._iterable = False
        self._has_begun = True
        self._offset = fetcher.fetched
        uneven.set_length(fetcher, self._length())

    def _begin_stream(self, fetcher: Any) -> None:
        number = loaders.epoch_of(self._trainer)
        limit = self._trainer.limit_train_batches
        self._open_queue(number, limit * len(self._membership.members) if isinstance(limit, int) else ENDLESS)
        self._epoch = _Epoch(number, [])
        self._has_begun = True
        if fetcher.length is not None:  # of `limit_train_batches`, which a fast rank passes
            uneven.set_length(fetcher, uneven.UNKNOWN)

    def begin_batch(self) -> None:
        """Take the ticket of a stream's batch."""
        if self.streams and (self._queue_client.next() is None or self._queue_client.claimed.ended):
            self._trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True

    def _length(self) -> int:
        """Return the fetcher's count at the last batch."""
        end = None if self._epoch is None else self._epoch.end
        return uneven.UNKNOWN if end is None else self._offset + end

    def _iterate(self, balanced: BalancedBatchSampler) -> Iterator[Any]:
        if not self._iterable or balanced is not self._balanced:
            return self._shard_of(balanced)
        number = loaders.epoch_of(self._trainer)
        if self._epoch is not None and self._begun is balanced and self._epoch.number == number:
            self._queue_client.issue_again(self.trained)
            self._epoch.end = None
        else:
            self._epoch = _Epoch(number, self._open(balanced, number))
            self._begun = balanced
        self._offset = 0
        self._iterations += 1
        return self._batches(self._epoch, self._iterations)

    def _open(self, balanced: BalancedBatchSampler, epoch: int) -> list[Any]:
        """Open the batch queue of the epoch; return its batches."""
        order = balanced.all(epoch)
        resumed = self._resumed()
        shards = resumed["shards"] if resumed else self._shards()
        batches = order.batches(shards)
        total = uneven.batches_of(self._trainer, len(batches), len(self._membership.members))
        queue = self._open_queue(epoch, total, self._prefetched, mark_of(batches), shards)
        if queue.shards != shards:  # this rank joins a resumed epoch
            batches = order.batches(queue.shards)
        if not self._may_differ or len(batches) < queue.total:
            remedy = (
                "Use the same dataset and batch sampler on all ranks, or remove `load_balancing=True` to let each rank"
                " have its own data or batch size."
            )
            check_mark(batches, queue.mark, self._rank, epoch, remedy)
        elif mark_of(batches) != queue.mark:
            log.warning("Rank %d's sampler now draws another order, so samples may repeat, as under DDP.", self._rank)
        return batches

    def _open_queue(self, epoch: int, total: int, prefetched: int = 0, mark: int = 0, shards: int = 1) -> BatchQueue:
        resumed = self._resumed()
        first = min(total, resumed.get("first", 0))
        left = tuple(resumed.get("left", ()))
        # a rank knows the batch after those that its loader has fetched
        own = BatchQueue(total, self._membership.members, first, left, mark=mark, fixed=prefetched + 2, shards=shards)
        queue = self._queue_client.open(epoch, own, self._membership.joining)
        if self.evens_out:
            self._queue_client.even_out()
        return queue

    def _batches(self, epoch: _Epoch, iteration: int) -> Iterator[Any]:
        claimed = self._queue_client.claimed
        while iteration == self._iterations:
            number = self._queue_client.next()
            if number is None:
                break
            if claimed.ended:
                self._end(epoch)
            yield epoch.batches[number]
        if iteration == self._iterations:
            self._end(epoch)

    def _end(self, epoch: _Epoch) -> None:
        """Note that the last fetched batch is the last one of this rank."""
        epoch.end = len(self._queue_client.claimed.issued)
        if (fetcher := loaders.fetcher_of(self._trainer)) is not None:
            fetcher.length = self._length()

    def _shard_of(self, balanced: BalancedBatchSampler) -> Iterator[Any]:
        """Return an equal shard of the batches, for iterations of the loader outside Lightning's loop."""
        members = self._membership.members
        batches = balanced.all(loaders.epoch_of(self._trainer)).batches(self._shards())
        return iter(batches[members.index(self._rank) :: len(members)])

    # -- position --------------------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether the queue of the current epoch is open."""
        return self.active and self._epoch is not None and self._epoch.number == loaders.epoch_of(self._trainer)

    @property
    def queue(self) -> BatchQueue:
        """The queue of the current epoch."""
        return self._queue_client.claimed.queue

    @property
    def batches(self) -> list[Any]:
        """The batches that the queue numbers."""
        return [] if self._epoch is None else self._epoch.batches

    @property
    def _fetched(self) -> int:
        issued = len(self._queue_client.claimed.issued)
        fetcher = loaders.fetcher_of(self._trainer)
        return issued if self.streams else 0 if fetcher is None else min(issued, fetcher.fetched - self._offset)

    @property
    def trained(self) -> int:
        """Number of batches of this iteration that this rank has fetched and trained."""
        return 0 if self._epoch is None else max(0, self._fetched - int(loaders.is_in_step(self._trainer)))

    def begun(self, later: int = 0) -> int | None:
        """Return how many batches of all ranks come up to this rank's current one, or up to its next with ``later=1``.

        Return None if this rank has no further batch.
        """
        claimed, index = self._queue_client.claimed, self._fetched + later - 1
        if index < 0:
            return claimed.queue.begun(None)
        number = claimed.issued[index] if index < len(claimed.issued) else claimed.upcoming
        return None if number is None else claimed.queue.begun(number)

    def even_out(self, collective: str) -> None:
        """Give all ranks the same number of batches; called when their steps turn out to contain collectives."""
        if not self._has_begun:
            return  # this rank is about to load data
        if not self.evens_out and self._rank == self._membership.members[0]:
            log.warning(
                "A step contains a collective (%s), so the slowest rank sets the pace, and up to %d batches of an epoch"
                " are left out. If the loss does not need it, move it to the end of the epoch.",
                collective,
                len(self._membership.members) - 1,
            )
        self.evens_out = True
        self._queue_client.even_out()

    def local_state(self) -> QueuePosition | None:
        """Return :meth:`state` without a collective: all batches up to this rank's last trained one count as done."""
        if self._epoch is None or not self.is_open:
            return None
        queue, trained = self.queue, self._queue_client.claimed.issued[: self.trained]
        last = max(trained, default=-1)
        left = [number for number in queue.left if number > last]
        first = max(queue.first, last + 1)
        return QueuePosition(epoch=self._epoch.number, shards=queue.shards, first=first, left=left)

    def state(self) -> QueuePosition | None:
        """Return the remaining batches of the epoch, the same on all ranks, if they are load-balanced; a collective."""
        client = self._queue_client
        epoch = self._epoch if self.active else None
        own = ([], 0) if epoch is None else (client.held(self.trained), client.count())
        held, counts = zip(*self._membership.gather(own, "the remaining batches of the epoch"), strict=True)
        if epoch is None:
            return None
        return self.queue.rest(epoch.number, max(counts), chain(*held))
