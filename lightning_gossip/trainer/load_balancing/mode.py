"""The epoch mode while batches are load-balanced."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import override

from lightning_gossip.trainer.epochs.context import EpochContext
from lightning_gossip.trainer.epochs.modes import Pace, UnequalSteps
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals import uneven
from lightning_gossip.trainer.internals.counters import VALIDATION
from lightning_gossip.trainer.load_balancing.steps import TrainingSteps

BY_STEPS = "a checkpoint or a validation at a step of the run"


class LoadBalanced(UnequalSteps):
    """Dynamic load balancing: the counters follow the global step, and not this rank's batches.

    The first rank at which an action is due enters the barrier. The others see this
    (:mod:`~lightning_gossip.coordination.pending_barriers`), and join after their current step.

    Args:
        has_collectives: returns whether the script's batches contain a collective.
    """

    def __init__(
        self, context: EpochContext, pace: Pace, steps: TrainingSteps, has_collectives: Callable[[], bool]
    ) -> None:
        super().__init__(context, pace, "Remove `load_balancing=True` to give all ranks equal shards.")
        self._steps = steps
        self._has_collectives = has_collectives
        self._actions.register(BY_STEPS, self._act_by_steps)
        steps.install(context.mode_closing, self._schedules.catch_up)

    @override
    def counters(self) -> tuple[int, int, int]:
        return self._steps.vote

    @override
    def counting_as(self, there: counts.Counts, is_last_batch: bool) -> AbstractContextManager[None]:
        return self._steps.at(there.batches, there.steps)

    @override
    def act(self, names: list[str]) -> None:
        self._schedules.catch_up()
        super().act(names)

    @override
    def end_batch(self, end: Callable[[], None]) -> None:
        """End the batch, and run the validations and checkpoints that are due at the global step."""
        trainer = self._trainer
        uneven.end_batch(trainer, self._decide, end)
        if counts.is_last_batch(trainer) or self._steps.reaches_max_steps or counts.is_stopping(trainer):
            self._await_last_batches(validates=counts.validates_at_end(trainer))
        elif self._pace.together or self._has_collectives() or not counts.is_accumulating(trainer):
            self._run_due()
        if not (self._pace.together or self._all_are_last):
            self._answer_calls()
        self._schedules.check_plateaus()

    def _await_last_batches(self, validates: bool = False) -> None:
        """Wait for the last batches of all ranks; ``validates``: whether this one wants a validation after them."""
        if not self._all_are_last:
            vote = partial(self._last_vote, validates)
            votes = self._meet_at_last_batch(vote)
            with self._requests.saving_on_all_ranks():
                self._end(votes or self._membership.gather(vote(), "the last steps"))

    @override
    def end_epoch(self) -> None:
        """Wait for all ranks, and set the counters as DDP has them."""
        self._schedules.idle = not counts.counts_of(self._trainer).batches
        uneven.end_without_batch(self._trainer)
        self._await_last_batches()
        self._await_end()
        self._steps.end_epoch()
        self._progress.begin_epoch()

    def _run_due(self, reached: int = 0) -> None:
        """Save and validate with all ranks wherever that is due, up to this rank's batches or to ``reached``."""
        self._steps.advance(reached)
        while self._steps.pending:
            self._actions.run(BY_STEPS)

    def _act_by_steps(self) -> None:
        votes = self._membership.gather((self._steps.vote, self._steps.pending), BY_STEPS)
        due = [(vote, pending) for vote, pending in votes if pending]
        if due:  # else the rank that called is lost
            (done, step, _), pending = min(due)
            is_first = all(acted < done for (_, _, acted), _ in votes)  # a joining rank may have missed it
            with self._steps.at(done, step, acts=True):
                self.act(pending if is_first else [])

    def _last_vote(self, validates: bool) -> tuple[int, ...]:
        """Return what :meth:`_end` needs of this rank; ``validates``: whether it wants a validation."""
        steps, is_last = self._steps, self._trainer.fit_loop.epoch_loop.batch_progress.is_last_batch
        return steps.reached, steps.vote[1], is_last, validates, self._context.is_validated, steps.stream_has_ended

    def _end(self, votes: list[tuple[int, ...]]) -> None:
        """Count up to the last batch of all ranks, and run what is due."""
        progress = self._trainer.fit_loop.epoch_loop.batch_progress
        reached, most, lasts, wanted, validated, dry = zip(*votes, strict=True)
        progress.is_last_batch = all(lasts)
        self._context.is_validated = all(validated)
        self._steps.is_finite = any(dry)
        self._run_due(max(reached))
        with self._steps.at(max(reached), max(self._steps.vote[1], *most)):
            self.act([VALIDATION] if any(wanted) and not self._context.is_validated else [])
        self._steps.show_end()
