"""Decisions to validate, save and stop if a fast rank can run ahead of slow ones, or take more batches.

Ranks are *in step* if they come to the same batches by themselves, though none waits for another. What one of them
requests, by its clock or by ``trainer.should_stop``, then falls on the same batch of all.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, override

from lightning_gossip.batches.learning_rates import LearningRateCheck
from lightning_gossip.trainer.data.batch_sizes import BatchSizes
from lightning_gossip.trainer.data.derived_settings import check_derived_settings, derived_settings
from lightning_gossip.trainer.epochs.context import EpochContext, EpochMode
from lightning_gossip.trainer.epochs.decisions import EpochDecisions
from lightning_gossip.trainer.epochs.logged_values import LoggedValues
from lightning_gossip.trainer.epochs.modes import Pace, UnevenShards
from lightning_gossip.trainer.epochs.throttle import Throttle
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals import loaders, uneven
from lightning_gossip.trainer.load_balancing.balancer import LoadBalancer
from lightning_gossip.trainer.load_balancing.mode import LoadBalanced
from lightning_gossip.trainer.load_balancing.monitored import monitored
from lightning_gossip.trainer.load_balancing.steps import TrainingSteps
from lightning_gossip.trainer.speedup import samples_in
from lightning_gossip.trainer.timing import Meter

_IN_STEPS = ("reduce", "all_gather", "broadcast", "torchmetrics")
"""Collectives that a module may run in every step."""


class HeterogeneousDecisions(EpochDecisions):
    """Wraps Lightning's epoch loop for ranks of different speeds.

    Args:
        balancer: hands out the batches; None if load balancing is off for the whole ``fit``.
    """

    def __init__(
        self,
        context: EpochContext,
        speedup: Meter | None,
        logged_values: LoggedValues,
        sizes: BatchSizes,
        balancer: LoadBalancer | None,
    ) -> None:
        super().__init__(context, speedup)
        self._logged_values = logged_values
        self._sizes = sizes
        self._balancer = balancer
        self._runs_ahead = logged_values.runs_ahead and self._trainer.world_size > 1
        self._in_step = self._is_for_one_epoch = self._has_ended_epoch = False
        self._has_collectives = False  # the balancer has a flag of its own, which it sets only once an epoch has begun
        self._ended = 0  # the clock of requests among ranks in step: batches
        together = context.run.scheme.synchronous
        self._steps: TrainingSteps | None = None
        if balancer is not None:
            self._steps = TrainingSteps(self._trainer, balancer, together, lambda: context.schedules.ranks)
        self._throttle = Throttle(self._membership)
        self._length: float = 1  # of this rank's epoch for the throttle; 1 if that of any rank is unknown
        place = self._membership.place
        remedy = "Use `trainer.estimated_stepping_batches` as its length."
        self._learning_rates = LearningRateCheck(place.connect, place.rank, remedy)

    def _balanced_steps(self) -> TrainingSteps | None:
        """Return the steps of the run while batches are load-balanced, and else None."""
        return self._steps if self._balancer is not None and self._balancer.active else None

    @override
    def _choose(self, may_balance: bool) -> EpochMode:
        trainer = self._trainer
        context = self.context
        steps = self._balanced_steps()
        synchronous = context.run.scheme.synchronous or trainer.world_size == 1
        if not synchronous and steps is None and not self._membership.joining:
            context.schedules.keep_saved_length(len(self._membership.members))
        self._gather_votes(derived_settings(trainer) if self._sizes.differ else {})
        votes, lengths = context.votes, context.lengths
        even = context.is_even and not context.ends_first
        if all(vote.settings for vote in votes) and not self._membership.joining:
            settings = {rank: vote.settings for rank, vote in zip(self._membership.members, votes, strict=True)}
            check_derived_settings(settings, even, warns=trainer.is_global_zero and not self._has_ended_epoch)
        # the checkpoint of another mode: counters or schedulers may differ until the end of its epoch
        positions = {(vote.begun, vote.scheduler_steps) for vote in votes}
        self._is_for_one_epoch = not synchronous and (any(vote.may_lag for vote in votes) or len(positions) > 1)
        together = synchronous or (steps is None and even and len({vote.begun for vote in votes}) == 1)
        # not after the loss of a rank
        keeps_schedules = synchronous or all(vote.initial_ranks in (0, len(votes)) for vote in votes)
        equal = steps is None and even and lengths[0] != math.inf and keeps_schedules and not self._is_for_one_epoch
        self._in_step, self._ended = together and self._runs_ahead, 0
        self._length = 1 if math.inf in lengths else trainer.num_training_batches or max(lengths)
        self._logged_values.monitored = monitored(trainer) if self._in_step else set()
        self._logged_values.equal_steps = equal
        if self._runs_ahead and steps is None and any(vote.has_logger for vote in votes):
            self._logged_values.log_exactly(context.mode_closing, context.run.scheme.as_json().get("warmup_steps", 0))
        self._prepare_mode(equal, together, lambda: self._ended if self._in_step else context.run.exchange.step)
        found = partial(self._found_collective, "of torch.distributed")
        pace = Pace(together, found, self._logged_values.end_epoch, self._throttle.end_shard, self._balanced_steps)
        if steps is not None:
            return LoadBalanced(context, pace, steps, lambda: self._has_collectives)
        return EpochMode(context) if equal else UnevenShards(context, may_balance, pace)

    @override
    def _loop_state(self) -> dict[str, Any]:
        return ({} if self._steps is None else self._steps.loop_state()) | super()._loop_state()

    @override
    def _load_loop_state(self, state: dict[str, Any]) -> None:
        super()._load_loop_state(state)
        # the learning-rate finder has a collective in every step and then loads a state, which no hook reports
        self._has_collectives = False
        if self._steps is not None:
            self._steps.load_loop_state(state)

    @override
    def _run_epoch(self, run: Callable[[Any], None], fetcher: Any) -> None:
        self._sizes.begin_epoch(self._balanced_steps() is not None)
        super()._run_epoch(run, fetcher)
        # an `IterableDataset` that ends turns load balancing off
        if self._balanced_steps() is None and (self._is_for_one_epoch or isinstance(self.context.mode, LoadBalanced)):
            self._fetcher = None
        self._has_ended_epoch = True
        self._throttle.end_shard()

    @override
    def between_epochs(self, has_begun: bool = False) -> None:
        """Let ranks in step wait for each other, so that the ``should_stop`` of one starts no further epoch on another.

        Before the first epoch a barrier would end Downpour's warm-up, and a joining rank would be alone at it.
        """
        if self._in_step and self._has_ended_epoch:
            self._membership.barrier("the start or the end of an epoch")
        super().between_epochs(has_begun)

    @override
    def _before_batch(self) -> None:
        super()._before_batch()
        may_pause = self._runs_ahead and not (self.context.ends_first or self._has_collectives)
        if may_pause and self._balanced_steps() is None:
            self._throttle.before_batch(counts.counts_of(self._trainer).batches, self._length)

    @override
    def _start_batch(self, hook: Callable[..., None], batch: Any, *others: Any) -> None:
        """Report the learning rates, the samples of the batch, and the batches until the next consensus model."""
        context, run = self.context, self.context.run
        if self._sizes.are_unequal and context.is_even and not context.ends_first:
            self._learning_rates.add(self._trainer.global_step, self._trainer.optimizers)
        super()._start_batch(hook, batch, *others)
        if self.speedup is None and run.scheme.is_adaptive:
            run.exchange.count(samples_in(batch))
        if context.syncs_before_consensus:
            run.exchange.expect_rest(self._until_consensus())

    def _until_consensus(self) -> float:
        """Return how many batches, of this rank or of all, remain until a consensus model; ``inf`` if unknown."""
        if (steps := self._balanced_steps()) is not None:
            return steps.until_consensus()
        validation = uneven.until_validation(self._trainer)
        return min(validation, uneven.until_end(self._trainer)) if self.context.is_even else validation

    @override
    def _run_requests(self) -> None:
        trainer, intervals = self._trainer, self._intervals
        if intervals.has_timers:
            # a rank that heard of a request later than others would wait for them in its next collective
            intervals.check_clock(with_all=self._has_collectives and not self._membership.actions.synchronous)
        self._ended = trainer.fit_loop.epoch_loop.total_batch_idx + 1
        if not self._in_step or intervals.is_called or not counts.is_accumulating(trainer):
            self._membership.after_batch()

    @override
    def settle_logged_values(self) -> None:
        self._logged_values.settle_together()

    @override
    def before_collective(self, reason: str) -> None:
        """Give every rank the same number of batches if a training step contains a collective."""
        in_batch = self._trainer.training and loaders.is_in_batch(self._trainer)
        if reason in _IN_STEPS and in_batch and not self._membership.actions.is_running:
            self._found_collective(f"`{reason}`")

    def _found_collective(self, name: str) -> None:
        """Note that batches contain a collective: ranks must then train the same number."""
        self._has_collectives = True
        if self._balancer is not None and self._balancer.active and not self._balancer.evens_out:
            self._balancer.even_out(name)

    @override
    def end_training(self) -> None:
        self._learning_rates.finish()
