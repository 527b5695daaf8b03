"""The data of a ``fit`` on heterogeneous nodes: load balancing, or fixed data shards with per-rank batch sizes."""

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, override

from torch import Tensor
from torch.utils._pytree import tree_leaves

from lightning_gossip.batches.sampler import place_in
from lightning_gossip.batches.source import length_of
from lightning_gossip.trainer.data.batch_sizes import BatchSizes
from lightning_gossip.trainer.data.remaining_batches import ElasticBatches
from lightning_gossip.trainer.data.samplers import ResumedBatches
from lightning_gossip.trainer.epochs.context import EpochContext
from lightning_gossip.trainer.epochs.decisions import EpochDecisions
from lightning_gossip.trainer.epochs.logged_values import LoggedValues
from lightning_gossip.trainer.internals import hooks, loaders, methods, uneven
from lightning_gossip.trainer.internals.names import MisconfigurationException
from lightning_gossip.trainer.load_balancing.balancer import LoadBalancer
from lightning_gossip.trainer.load_balancing.decisions import HeterogeneousDecisions
from lightning_gossip.trainer.load_balancing.eligibility import NO_LENGTH, Placed, choose
from lightning_gossip.trainer.speedup import SpeedupMeter

log = logging.getLogger(__name__)

_KEY = "dealing"
"""Key of an epoch's remaining batches in this package's entry in a checkpoint."""


class HeterogeneousBatches(ElasticBatches):
    """Distributes the batches if a fast rank can run ahead of slow ones, or with ``load_balancing=True``.

    Without that argument every rank takes every step. Only an epoch that was saved with load balancing still ends from
    its queue, which alone knows the remaining batches. The ranks then take them in turn.

    Attributes:
        sizes: divides the samples among ranks with different batch sizes.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        trainer = self._trainer
        run = self._run
        self._requested = bool(self._options.load_balancing)
        self._synchronous = run.scheme.synchronous
        self._logged_values = LoggedValues(trainer, run.closing, run.membership, self.runs_ahead)
        self.sizes = BatchSizes(trainer, run.membership, not self._requested, self._resumed)
        self._placed: Placed = None  # the sampler that Lightning has made for the next loader
        self._own_lengths: list[int | None] = []  # of the script's loaders
        self._resumed_epoch: int | None = None  # set while batches are load-balanced only to end it
        self._has_warned = False
        self._balancer = self._make_balancer()

    def _make_balancer(self) -> LoadBalancer | None:
        membership = self._membership
        if (self._synchronous and not self._requested) or membership.place.world_size == 1:
            return None
        if membership.backend == "nccl":
            if self._requested:
                raise _cannot_distribute("NCCL needs equal numbers of batches", "Set `process_group_backend='gloo'`")
            return None
        uneven.note_placed_samplers(self._trainer, self._run.closing, self._note_sampler)
        return LoadBalancer(self._trainer, self._run, self._resumed, self._initial_ranks)

    def _initial_ranks(self) -> int:
        """Return the number of ranks with which the run began, before any failure or resume."""
        known = 0 if self.context is None else self.context.schedules.position.ranks
        return known or len(self._membership.members)

    def _resumed(self, key: str = _KEY) -> dict[str, Any]:
        """Return what the checkpoint has left of the current epoch: its queue of batches, or its remaining samples."""
        state: dict[str, Any] = (self._entry() or {}).get(key, {})
        return state if state.get("epoch") == loaders.epoch_of(self._trainer) else {}

    @override
    def _install(self, context: EpochContext) -> EpochDecisions:
        trainer = self._trainer
        advice = self._advice if trainer.world_size > 1 and not self._requested else None
        if trainer.num_nodes > 1 or advice:
            self.speedup = SpeedupMeter(trainer, self._run, advice)
        if hooks.is_resuming(trainer) and self._entry() is None:
            self.loading.reload()  # for the epoch of the checkpoint, as a replica's state does
        methods.wrap_iteration_start(trainer, self._run.closing, self._start_iteration)
        return HeterogeneousDecisions(context, self.speedup, self._logged_values, self.sizes, self._balancer)

    # -- loaders ------------------------------------------------------------------------------------------------------

    @override
    def is_stale(self, training: bool = True) -> bool:
        has_ended_resumed = training and self._resumed_epoch not in (None, loaders.epoch_of(self._trainer))
        return super().is_stale(training) or has_ended_resumed

    @override
    def _begin_loading(self, own: list[Any]) -> None:
        self._own_lengths = list(map(length_of, own))
        self._resumed_epoch = None
        super()._begin_loading(own)
        self.sizes.begin_loading()
        if self._balancer is not None:
            self._balancer.begin_loading()

    def _note_sampler(self, placed: Placed, loader: Any) -> None:
        self._placed = placed
        if (self._requested or self._resumed()) and length_of(loader) is not None:
            self._set_shard(placed, whole=True)  # before Lightning creates the script's own batch sampler with it

    def _set_shard(self, placed: Placed, whole: bool) -> None:
        members = (self._membership.place.rank,) if whole else self._membership.members
        if placed is not None:
            place_in(placed, len(members), members.index(self._membership.place.rank))

    @override
    def _divide(self, loader: Any) -> Any:
        """Return a loader that yields this rank's batches; a collective."""
        placed, self._placed = self._placed, None
        self._set_shard(placed, whole=False)
        loader = self.sizes.divide(loader)
        balancer = self._balancer
        if balancer is None:
            self.may_balance &= len(self._own_lengths) == 1 and None not in self._own_lengths
            self.may_balance &= loaders.may_replace_samplers(self._trainer)
        elif not (self.sizes.differ or self._data.lengths) and self._is_eligible(balancer, loader, placed):
            self._resumed_epoch = None if self._requested else loaders.epoch_of(self._trainer)
            return balancer.attach(loader, placed, in_turn=not self._requested)
        self._set_shard(placed, whole=False)
        if len(self._own_lengths) == 1 and not self.sizes.differ:
            return self.sizes.continue_epoch(loader)
        return loader

    def _is_eligible(self, balancer: LoadBalancer, loader: Any, placed: Placed) -> bool:
        """Decide with all ranks whether they take the batches of the first loader from the queue."""
        trainer = self._trainer
        lengths = self._own_lengths
        self._set_shard(placed, whole=True)
        wanted = self._requested or bool(self._resumed())
        obstacle, wanted = choose(trainer, self._membership, loader, len(lengths), placed, wanted)
        is_stream = set(lengths) == {None} and not self._synchronous and uneven.may_be_endless(trainer)
        self.may_balance = is_stream or not obstacle
        if not (self._requested and obstacle):
            return wanted and not obstacle
        if is_stream:
            balancer.count_streams()
        elif obstacle == NO_LENGTH:
            self._warn(
                f"`load_balancing` has no effect on this loader: {NO_LENGTH}. Give it `__len__`, or set `max_steps`."
            )
        else:
            raise _cannot_distribute(obstacle, "Use one DataLoader over the whole dataset, alike on all ranks")
        return False

    def _warn(self, message: str) -> None:
        if self._trainer.is_global_zero and not self._has_warned:
            log.warning(message)
        self._has_warned = True

    # -- steps --------------------------------------------------------------------------------------------------------

    def _advice(self, seconds: Mapping[int, float]) -> str:
        """Return a warning if a slow rank holds up equal shards, given the ``seconds`` of each rank's steps."""
        is_even = self.context is not None and self.context.is_even
        return self.sizes.advice(seconds, self.may_balance) if is_even and not self.is_balanced else ""

    @override
    def _start_iteration(self, start: Callable[[Any], None], fetcher: Any) -> None:
        if self._balancer is not None and self._balancer.active:
            self._balancer.begin_epoch(start, fetcher)
        else:
            super()._start_iteration(start, fetcher)

    @override
    def _is_positioned(self) -> bool:
        samplers = [getattr(loader, "batch_sampler", None) for loader in tree_leaves(self._trainer.train_dataloader)]
        return self.sizes.differ or any(isinstance(each, ResumedBatches) for each in samplers)

    @override
    def reduce(self, tensor: Tensor, reduce_op: Any, over_ranks: Callable[[Tensor], Tensor]) -> Tensor:
        exactly = partial(super().reduce, reduce_op=reduce_op, over_ranks=over_ranks)
        return self._logged_values.reduce(tensor, reduce_op, exactly)

    @property
    @override
    def is_balanced(self) -> bool:
        return self._balancer is not None and self._balancer.active

    @property
    @override
    def divides_unequally(self) -> bool:
        return self.is_balanced or self.sizes.differ

    @override
    def state(self, alone: bool = False) -> dict[str, Any]:
        balancer = self._balancer
        if balancer is not None:
            queue = balancer.local_state() if alone else balancer.state()
            if queue is not None:
                return {_KEY: queue} | self.sizes.state(queue, balancer.batches)
        return {} if alone and self.is_balanced else self.sizes.state()


def _cannot_distribute(why_not: str, remedy: str) -> MisconfigurationException:
    return MisconfigurationException(
        f"`load_balancing=True` needs batches that any rank can load, but {why_not}. {remedy}, or turn it off."
    )
