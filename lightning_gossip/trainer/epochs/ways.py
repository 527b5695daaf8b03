"""The three ways through an epoch. Each object installs its own patches, which :mod:`.decisions` removes again.

======================  ==========================================  ====================================================
way                     when                                        what it changes in Lightning
======================  ==========================================  ====================================================
:class:`EqualSteps`     all ranks have the same number of batches   nothing in its counters, schedulers or intervals
:class:`UnequalShares`  the numbers differ or are unknown, or the   ranks agree on validations, on checkpoints and on
                        first rank ends the epoch                   the epoch's end; schedulers follow all ranks
:class:`OnDemand`       see :mod:`.choice`                          as above, and counters follow the training's step
======================  ==========================================  ====================================================
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import astuple, replace
from functools import partial

from lightning_gossip.trainer.epochs.epoch_end import LAST_BATCHES, EpochEnd, Parts
from lightning_gossip.trainer.epochs.steps import TrainingSteps
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals import hooks, loaders
from lightning_gossip.trainer.internals.counters import VALIDATION
from lightning_gossip.trainer.internals.patches import after, before

log = logging.getLogger(__name__)

LAST_STEP = "the last step"

LONG = 0.1
"""Fraction of an epoch that ranks may wait for others without a warning."""


class EqualSteps:
    """Lightning's own way: every rank takes every step, and comes to each validation and checkpoint by itself."""

    def __init__(self, parts: Parts) -> None:
        trainer, settle = parts.trainer, parts.logged_values.settle_together
        hooks.before_validations(trainer, settle)
        hooks.before_monitoring(trainer, settle)
        after(trainer.fit_loop.epoch_loop, "run", settle)


class UnequalShares:
    """Fixed shares whose lengths differ or are unknown.

    A rank without further batches waits at the end of the epoch, and takes part in each validation and checkpoint of
    the others. If ranks have their own pace, the first one that is due calls the others, and they use its counters. A
    rank that reaches the same count later starts no other barrier. Once all are at their last batch, they continue with
    the largest counters, and one rank that is due is enough.

    Args:
        parts: of this rank's ``fit``.
        together: whether the counters of ranks agree while they have batches.
        ends_first: whether the epoch ends for all ranks when the first one has finished.
        how_to_gain: returns how to let faster ranks train more.
    """

    def __init__(self, parts: Parts, together: bool, ends_first: bool, how_to_gain: Callable[[], str]) -> None:
        self._parts, self._trainer, self._schedules = parts, parts.trainer, parts.schedules
        self._membership, self._actions = parts.run.membership, parts.run.membership.actions
        self._together, self._ends_first, self._how_to_gain = together, ends_first, how_to_gain
        remedy = "Give all ranks the same number of batches, for example with `Trainer(limit_train_batches=…)`."
        self._end = EpochEnd(parts, remedy)
        self._done: dict[str, counts.Counts] = {}  # counters at the last execution of each action
        self._wanted: dict[str, counts.Counts] = {}  # due actions, with this rank's counters at that time
        self._has_ended = False  # by `max_steps`, on all ranks
        self._began, self._waited = time.monotonic(), 0.0  # start of the epoch; seconds of waiting for other ranks
        for what in parts.acts:
            self._actions.register(what, partial(self._act, what))
        self._actions.register(LAST_STEP, self._end_by_steps)
        loop = self._trainer.fit_loop.epoch_loop
        counts.decide_batch_ends(self._trainer, self._decide, parts.requests.saving_on_all_ranks)
        if ends_first:
            before(loop, "advance", self._follow_the_first)
        after(loop, "on_advance_end", self._after_batch)
        after(loop, "run", self._end_epoch)

    def _follow_the_first(self) -> None:
        if self._actions.pending_barriers.is_awaited(LAST_BATCHES):
            loaders.end_with_next_batch(self._trainer)

    def _decide(self, what: str, own: Callable[[], bool]) -> bool:
        """Return whether all ranks do ``what`` now; ``own`` returns whether it is due by this rank's counters."""
        if counts.is_last_batch(self._trainer):
            self._await_last_batches()
        here, done = counts.counts_of(self._trainer), self._done.get(what)
        if self._end.all_are_last:
            # a rank whose epoch ended early may have started this action at the same count
            again = done is not None and (done.batches, done.steps) == (here.batches, here.steps)
            return self._ask(what, here if own() and not again else None) is not None
        if self._together:
            return own() and self._ask(what, here) is not None
        is_first = done is None or (here.batches > done.batches if what == VALIDATION else here.steps > done.steps)
        if own() and is_first:
            self._wanted.setdefault(what, here)
        return False

    def _after_batch(self) -> None:
        """With an own pace, start the actions that are due on this rank, and take part in those of other ranks."""
        if not (self._together or self._end.all_are_last):
            for what in tuple(self._wanted):
                if what in self._wanted:
                    self._actions.run(what)
            self._end.answer_calls()
            most = max([self._trainer.global_step, *(done.steps for done in self._done.values())])
            if 0 <= self._trainer.max_steps <= most and not self._has_ended:
                self._actions.run(LAST_STEP)
        self._schedules.check_plateaus()

    def _ask(self, what: str, own: counts.Counts | None) -> tuple[counts.Counts, bool] | None:
        """Return the counters of the first rank on which ``what`` is due, and whether its batch is the last.

        Return None if it is due on no rank.

        Args:
            what: the action.
            own: this rank's counters if the action is due on it, else None.
        """
        here = own or counts.counts_of(self._trainer)
        is_last = self._trainer.fit_loop.epoch_loop.batch_progress.is_last_batch
        votes = self._membership.gather((own is not None, astuple(here), is_last), what)
        agreed = next(((counts.Counts(*there), last) for wants, there, last in votes if wants), None)
        if agreed is not None:
            self._done[what] = agreed[0]
            self._wanted.pop(what, None)
            if what == VALIDATION:
                self._schedules.before_validation(agreed[0].batches)
        return agreed

    def _act(self, what: str) -> None:
        """Enter the barrier for ``what``, and act with the counters of the first rank on which it is due."""
        if (there := self._ask(what, self._wanted.get(what))) is not None:
            with counts.counting_as(self._trainer, *there):
                self._parts.acts[what]()
            if what == VALIDATION:
                self._schedules.check_plateaus()

    def _end_by_steps(self) -> None:
        """End training on all ranks, at the largest number of steps of any rank."""
        self._count_most(logged=True, reason=LAST_STEP)
        self._has_ended = True

    def _await_last_batches(self) -> None:
        if not self._end.all_are_last:
            finished = time.monotonic() - (self._parts.pace.end_share() if self._parts.pace else 0.0)
            self._end.await_last_batches()
            self._waited = time.monotonic() - finished
            self._count_most(logged=False)

    def _end_epoch(self) -> None:
        self._schedules.idle = not counts.counts_of(self._trainer).batches
        if self._schedules.idle:
            loaders.end_without_batch(self._trainer)
        self._await_last_batches()
        lasted = time.monotonic() - self._began
        self._end.await_end()
        self._done.clear()
        self._wanted.clear()
        line = who_waited(self._count_most(logged=True), lasted)
        if line and self._trainer.is_global_zero and not self._ends_first:
            log.warning("epoch %d: %s %s", self._trainer.current_epoch, line, self._how_to_gain())
        self._began = time.monotonic()

    def _count_most(self, logged: bool, reason: str = "the counts of all ranks") -> dict[int, float]:
        """Set this rank's counters to the largest of all ranks; return how long each has waited at the epoch's end."""
        own = counts.counts_of(self._trainer)
        everybody = self._membership.gather((astuple(own), self._membership.place.rank, self._waited), reason)
        most = counts.Counts(*map(max, zip(*(counted for counted, _, _ in everybody), strict=True)))
        counts.set_counts(self._trainer, most if logged else replace(most, logged=own.logged))
        self._schedules.catch_up()
        return {rank: waited for _, rank, waited in everybody}


class OnDemand:
    """Batches on demand: the counters follow the training (:mod:`.steps`), and not this rank's batches.

    The first rank at which an action is due enters the barrier. The others see this
    (:mod:`~lightning_gossip.coordination.pending_barriers`), and join after their current step.

    Args:
        parts: of this rank's ``fit``.
        steps: of the training.
        together: whether all ranks make their steps together.
    """

    def __init__(self, parts: Parts, steps: TrainingSteps, together: bool) -> None:
        self._parts, self._trainer, self._steps, self._together = parts, parts.trainer, steps, together
        self._end = EpochEnd(parts, "Set `dealt=False` to give all ranks the same number of batches.")
        steps.install(parts.schedules.catch_up)
        counts.decide_batch_ends(self._trainer, lambda what, own: False, parts.requests.saving_on_all_ranks)
        after(self._trainer.fit_loop.epoch_loop, "on_advance_end", self._after_batch)
        after(self._trainer.fit_loop.epoch_loop, "run", self._end_epoch)

    def _after_batch(self) -> None:
        trainer = self._trainer
        if counts.is_last_batch(trainer) or self._steps.reaches_max_steps or counts.is_stopping(trainer):
            self._await_last_batches(validates=counts.validates_at_end(trainer))
        elif self._together or self._parts.has_collectives or not counts.is_accumulating(trainer):
            self._parts.intervals.run_due(self._steps)
        if not (self._together or self._end.all_are_last):
            self._end.answer_calls()
        self._parts.schedules.check_plateaus()

    def _await_last_batches(self, validates: bool = False) -> None:
        """Wait for the last batches of all ranks; ``validates``: whether this one wants a validation after them."""
        if not self._end.all_are_last:
            intervals, gather = self._parts.intervals, self._parts.run.membership.gather
            votes = self._end.await_last_batches(vote := partial(intervals.last_vote, self._steps, validates))
            with self._parts.requests.saving_on_all_ranks():
                intervals.end(self._steps, votes or gather(vote(), "the last steps"))

    def _end_epoch(self) -> None:
        self._parts.schedules.idle = not counts.counts_of(self._trainer).batches
        loaders.end_without_batch(self._trainer)
        self._await_last_batches()
        self._end.await_end()
        self._steps.end_epoch()


def who_waited(waited: Mapping[int, float], lasted: float) -> str | None:
    """Return a message about ranks that waited long at the end of an epoch; None if no rank did.

    The shortest wait of all ranks is the duration of the barrier itself, and is subtracted.

    Args:
        waited: seconds, by rank.
        lasted: duration of the epoch, in seconds.
    """
    last = min(waited, key=lambda rank: waited[rank])
    for_it = {rank: seconds - waited[last] for rank, seconds in waited.items()}
    longest = max(for_it.values())
    if lasted <= 0 or longest <= LONG * lasted:
        return None
    waiting = sorted(rank for rank, seconds in for_it.items() if seconds > longest / 2)
    who = f"rank {waiting[0]}" if len(waiting) == 1 else f"ranks {', '.join(map(str, waiting))}"
    return f"{who} waited up to {longest:.1f} s for rank {last}, {longest / lasted:.0%} of the epoch."
