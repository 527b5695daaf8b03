"""Checkpoints, validations and stops that all ranks run between two batches, outside Lightning's own count.

They are due at a step of the run while batches are load-balanced (:mod:`..load_balancing.steps`), or by the clock of
any rank. For the first kind a rank waits at a barrier, at once; the second is a request
(:mod:`~lightning_gossip.coordination.actions`).

Among ranks in step, ``trainer.should_stop`` is such a request too. If all set it in the same batch, none gets further,
and all stop there as under DDP. If only one does, all stop after the batch of the rank that is furthest.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import astuple
from functools import partial

from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.epochs.lr_schedules import Schedules
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals.counters import VALIDATION
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.timers import STOP, Timers
from lightning_gossip.trainer.load_balancing.steps import TrainingSteps

BY_STEPS = "a checkpoint or a validation at a step of the run"
BY_CLOCK = "a stop, a checkpoint or a validation by the clock"

_SHOULD_STOP = "should_stop"


class Intervals:
    """Runs these actions on one rank, in a ``fit``.

    Args:
        trainer: the Trainer, in ``fit``.
        closing: ends the ``fit``.
        membership: of this rank.
        schedules: of the learning rates.
        steps: returns the run's steps while batches are load-balanced, and else None.

    Attributes:
        acts: the validation and the checkpoints by steps, by name.
        is_validated: whether this rank has trained no batch since the last validation.
    """

    def __init__(
        self,
        trainer: pl.Trainer,
        closing: ExitStack,
        membership: Membership,
        schedules: Schedules,
        steps: Callable[[], TrainingSteps | None],
    ) -> None:
        self._trainer, self._membership, self._actions = trainer, membership, membership.actions
        self._schedules, self._steps = schedules, steps
        saves = counts.step_checkpoints(trainer).items()
        self.acts = {what: partial(counts.save_at_step, trainer, callback) for what, callback in saves}
        self.acts[VALIDATION] = partial(counts.run_validation, trainer)
        self._timers = Timers(trainer)
        self._has_timers = bool(self._timers) and trainer.world_size > 1
        self.is_validated = self._stops = False
        self._actions.register(BY_STEPS, self._act_by_steps)
        self._actions.register(BY_CLOCK, self._act_by_clock)
        if self._has_timers:
            self._timers.install(closing)

    def _run(self, names: list[str]) -> None:
        """Save and validate with all ranks, whose counters are equal."""
        if self._steps() is not None:
            self._schedules.catch_up()
        for what in names:
            if what == VALIDATION:
                self._schedules.before_validation(counts.counts_of(self._trainer).batches)
            self.acts[what]()
        self._schedules.check_plateaus()

    # -- by the steps of the training ---------------------------------------------------------------------------------

    def run_due(self, steps: TrainingSteps, reached: int = 0) -> None:
        """Save and validate with all ranks wherever that is due, up to this rank's batches or to ``reached``."""
        steps.advance(reached)
        while steps.pending:
            self._actions.run(BY_STEPS)

    def _act_by_steps(self) -> None:
        steps = self._steps()
        own = None if steps is None else (steps.vote, steps.pending)
        votes = list(filter(None, self._membership.gather(own, BY_STEPS)))
        due = [(vote, pending) for vote, pending in votes if pending]
        if steps is not None and due:  # else the rank that called is lost
            (done, step, _), pending = min(due)
            is_first = all(acted < done for (_, _, acted), _ in votes)  # a joining rank may have missed it
            with steps.at(done, step, acts=True):
                self._run(pending if is_first else [])

    def last_vote(self, steps: TrainingSteps, validates: bool) -> tuple[int, ...]:
        """Return what :meth:`end` needs of this rank; ``validates``: whether it wants a validation."""
        is_last = self._trainer.fit_loop.epoch_loop.batch_progress.is_last_batch
        return steps.reached, steps.vote[1], is_last, validates, self.is_validated, steps.stream_has_ended

    def end(self, steps: TrainingSteps, votes: list[tuple[int, ...]]) -> None:
        """Count up to the last batch of all ranks, and run what is due."""
        progress = self._trainer.fit_loop.epoch_loop.batch_progress
        reached, most, lasts, wanted, validated, dry = zip(*votes, strict=True)
        progress.is_last_batch, self.is_validated, steps.is_finite = all(lasts), all(validated), any(dry)
        self.run_due(steps, max(reached))
        with steps.at(max(reached), max(steps.vote[1], *most)):
            self._run([VALIDATION] if any(wanted) and not self.is_validated else [])
        steps.show_end()

    # -- by the clock -------------------------------------------------------------------------------------------------

    def put_off_stop(self) -> None:
        """Take ``trainer.should_stop`` back, and request it, until all ranks have agreed on a batch for it."""
        if counts.is_stopping(self._trainer):
            self._stops, self._trainer.should_stop = True, False
        if self._stops:
            self._actions.request(BY_CLOCK)
            coordinator = self._membership.coordinator  # its thread must promise this batch, and not the next
            coordinator.poll(lambda: self._actions.called, coordinator.deadline())

    @property
    def is_called(self) -> bool:
        """Whether a rank has requested something here, as far as this one knows."""
        return self._actions.called == BY_CLOCK

    def check_clock(self, with_all: bool) -> None:
        """Request what is due on this rank, or ask all ranks' clocks now if ``with_all``; called after every batch."""
        if self._has_timers and with_all:
            self._actions.run(BY_CLOCK)
        elif self._has_timers and self._timers.due():
            self._actions.request(BY_CLOCK)

    def _act_by_clock(self) -> None:
        trainer, steps = self._trainer, self._steps()
        batches, step, logged = astuple(counts.counts_of(trainer))
        # the loggers' step as it was within the batch
        here = (batches, step, logged - (not counts.is_accumulating(trainer))) if steps is None else steps.vote
        wanted = self._timers.due()
        if self._stops:
            wanted, self._stops = [*wanted, _SHOULD_STOP], False
        own = wanted, here, counts.is_last_batch(trainer), self.is_validated, self._actions.called
        dues, places, lasts, validated, called = zip(*self._membership.collect(own, BY_CLOCK), strict=True)
        if BY_CLOCK in called:
            self._actions.finish(BY_CLOCK)
        if due := set().union(*dues):
            batches, step, logged = map(max, zip(*places, strict=True))
            there = counts.Counts(batches, step, logged)
            with steps.at(batches, step) if steps else counts.counting_as(trainer, there, all(lasts)):
                self._run([])
                self._timers.stop_and_save(due)
                trainer.should_stop |= _SHOULD_STOP in due
                stops = bool(due & {STOP, _SHOULD_STOP}) and counts.validates_at_end(trainer) and not all(validated)
                self._run([VALIDATION] if stops or VALIDATION in due else [])
