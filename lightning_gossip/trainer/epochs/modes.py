"""Epoch modes: how Lightning's loop is adapted if ranks have different numbers of batches. Each has its own patches.

======================  ==========================================  ====================================================
mode                    when                                        what it changes in Lightning
======================  ==========================================  ====================================================
equal steps: no object  all ranks have the same number of batches   nothing in its counters, schedulers or intervals
:class:`UnevenShards`   the numbers differ or are unknown, or the   ranks agree on validations, on checkpoints and on
                        first rank ends the epoch                   the epoch's end; schedulers follow all ranks
:class:`LoadBalanced`   see :mod:`..load_balancing.eligibility`     as above, and counters follow the global step
======================  ==========================================  ====================================================
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from dataclasses import astuple, replace
from functools import partial
from typing import Any

from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.epochs.checkpoint_requests import BY_ALL
from lightning_gossip.trainer.epochs.context import EpochContext
from lightning_gossip.trainer.epochs.step_collectives import StepCollectives
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals import loaders
from lightning_gossip.trainer.internals.counters import VALIDATION
from lightning_gossip.trainer.load_balancing.steps import TrainingSteps

log = logging.getLogger(__name__)

LAST_STEP = "the last step"
LAST_BATCHES = "the last batches of an epoch"

LONG = 0.1
"""Fraction of an epoch that ranks may wait for others without a warning."""


class EpochMode:
    """Ranks get to an epoch's end at different steps. One that is there waits, and takes part in the others' actions.

    Args:
        context: of this rank's ``fit``.
        closing: ends this way.
        together: whether the counters of ranks agree while they have batches.
        remedy: advice for ranks that run out of batches while others need them in a collective.
    """

    def __init__(self, context: EpochContext, closing: ExitStack, together: bool, remedy: str) -> None:
        self._context, self._trainer, self._schedules = context, context.trainer, context.schedules
        self._membership, self._actions = context.run.membership, context.run.membership.actions
        self.together, self._remedy = together, remedy
        self._all_are_last = False  # whether all ranks are at their last batch of the epoch
        found = partial(context.found_collective, "of torch.distributed")
        self.collectives = StepCollectives(context.trainer, self._membership, found, remedy)
        counts.decide_checkpoints(context.trainer, closing, self._decide, context.requests.saving_on_all_ranks)

    def _decide(self, what: str, own: Callable[[], bool]) -> bool:
        """Return whether all ranks do ``what`` now; ``own`` returns whether it is due by this rank's counters."""
        return False

    def _answer_calls(self) -> None:
        """Take part in the actions at which other ranks wait, unless this rank accumulates gradients."""
        while not counts.is_accumulating(self._trainer):
            if (called := self._actions.pending_barriers.awaited_barrier) is None or not self._actions.run(called):
                break

    def _meet_at_last_batch(self, vote: Callable[[], Any] = tuple) -> list[Any] | None:
        """Wait until all ranks are at their last batch; return their votes, if these are small."""
        with self.collectives.none_left():
            votes = self._wait_for_all(LAST_BATCHES, vote)
        self._all_are_last = True
        return votes

    def _await_end(self) -> None:
        """Wait until all ranks have ended their last batch."""
        values = self._context.logged_values
        values.settle()
        values.align(self._wait_for_all("the end of an epoch", values.fingerprint))
        self._all_are_last = False

    def _wait_for_all(self, reason: str, own: Callable[[], Any] = tuple) -> list[Any] | None:
        if self._membership.joining:  # its donor had batches left that the other ranks have trained meanwhile
            self._context.run.begin_first_step()
        return self._membership.wait_for_all(reason, self._follow, own)

    def _follow(self, what: str) -> None:
        rank = self._membership.place.rank
        if what == BY_ALL:
            raise RuntimeError(f"Rank {rank} is at the end of its epoch, but another rank waits in {BY_ALL}.")
        if not self._actions.run(what):
            raise RuntimeError(
                f"Rank {rank} has no batches left in this epoch, but the other ranks called '{what}', which needs all"
                f" ranks. {self._remedy}"
            )


class UnevenShards(EpochMode):
    """Fixed data shards whose lengths differ or are unknown.

    A rank without further batches waits at the end of the epoch, and takes part in each validation and checkpoint of
    the others. If ranks have their own pace, the first one that is due calls the others, and they use its counters. A
    rank that reaches the same count later starts no other barrier. Once all are at their last batch, they continue with
    the largest counters, and one rank that is due is enough. :class:`~.intervals.Intervals` cannot do this: it needs
    a step of the whole run, which only a queue of batches provides.

    Args:
        context: of this rank's ``fit``.
        closing: ends this way.
        together: whether the counters of ranks agree while they have batches.
        may_balance: whether the loader would be load-balanced with ``load_balancing=True``.
        longest: the most batches that a rank has in an epoch.
    """

    def __init__(
        self, context: EpochContext, closing: ExitStack, together: bool, may_balance: bool, longest: float
    ) -> None:
        remedy = "Give all ranks the same number of batches, for example with `Trainer(limit_train_batches=…)`."
        super().__init__(context, closing, together, remedy)
        self._how_to_gain = "`load_balancing=True` gives faster ranks more batches; " if may_balance else ""
        self._how_to_gain += "`epoch_ends='first'` ends epochs when the first rank has finished."
        self._done: dict[str, counts.Counts] = {}  # counters at the last execution of each action
        self._wanted: dict[str, counts.Counts] = {}  # due actions, with this rank's counters at that time
        self._longest = longest
        self._has_ended = False  # by `max_steps`, on all ranks
        self._began, self._waited = time.monotonic(), 0.0  # start of the epoch; seconds of waiting for other ranks
        for what in context.intervals.acts:
            self._actions.register(what, partial(self._act, what))
        self._actions.register(LAST_STEP, self._end_by_steps)

    def _decide(self, what: str, own: Callable[[], bool]) -> bool:
        if counts.is_last_batch(self._trainer):
            self._await_last_batches()
        here, done = counts.counts_of(self._trainer), self._done.get(what)
        if self._all_are_last:
            # a rank whose epoch ended early may have started this action at the same count
            again = done is not None and (done.batches, done.steps) == (here.batches, here.steps)
            with changed(self._trainer, val_check_batch=1) if self._drops_validation(here.batches) else nullcontext():
                is_due = own() and not again
            return self._ask(what, here if is_due else None) is not None
        if self.together:
            return own() and self._ask(what, here) is not None
        is_first = done is None or (here.batches > done.batches if what == VALIDATION else here.steps > done.steps)
        if own() and is_first:
            self._wanted.setdefault(what, here)
        return False

    def _drops_validation(self, batches: int) -> bool:
        """Whether the first rank has ended the epoch after ``batches``, before the epoch's last validation."""
        every = self._trainer.val_check_batch
        if not (self._context.ends_first and every and counts.validates_by_fraction(self._trainer)):
            return False
        return batches // every < self._longest // every

    def end_batch(self, end: Callable[[], None]) -> None:
        """Call Lightning's ``end``. With an own pace, start the actions that are due, and join those of others."""
        counts.end_batch(self._trainer, self._decide, end)
        if not (self.together or self._all_are_last):
            for what in tuple(self._wanted):
                if what in self._wanted:
                    self._actions.run(what)
            self._answer_calls()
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
        if agreed is not None and self._all_are_last and what == VALIDATION:
            # each rank has logged its last batch at its own step, and all log the validation at the latest one
            logged = max(counts.Counts(*there).logged for wants, there, _ in votes if wants)
            counts.set_counts(self._trainer, replace(counts.counts_of(self._trainer), logged=logged))
            agreed = replace(agreed[0], logged=logged), agreed[1]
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
                self._context.intervals.acts[what]()
            if what == VALIDATION:
                self._schedules.check_plateaus()

    def _end_by_steps(self) -> None:
        """End training on all ranks, at the largest number of steps of any rank."""
        self._count_most(logged=True, reason=LAST_STEP)
        self._has_ended = True

    def _await_last_batches(self) -> None:
        if not self._all_are_last:
            finished = time.monotonic() - (self._context.throttle.end_shard() if self._context.throttle else 0.0)
            self._meet_at_last_batch()
            self._waited = time.monotonic() - finished
            self._count_most(logged=False)

    def end_epoch(self) -> None:
        """Wait for all ranks, and continue with the largest counters."""
        self._schedules.idle = not counts.counts_of(self._trainer).batches
        if self._schedules.idle:
            loaders.end_without_batch(self._trainer)
        self._await_last_batches()
        lasted = time.monotonic() - self._began
        self._await_end()
        self._done.clear()
        self._wanted.clear()
        line = who_waited(self._count_most(logged=True), lasted)
        if line and self._trainer.is_global_zero and not self._context.ends_first:
            log.warning("epoch %d: %s %s", self._trainer.current_epoch, line, self._how_to_gain)
        self._began = time.monotonic()

    def _count_most(self, logged: bool, reason: str = "the counts of all ranks") -> dict[int, float]:
        """Set this rank's counters to the largest of all ranks; return how long each has waited at the epoch's end."""
        own = counts.counts_of(self._trainer)
        everybody = self._membership.gather((astuple(own), self._membership.place.rank, self._waited), reason)
        most = counts.Counts(*map(max, zip(*(counted for counted, _, _ in everybody), strict=True)))
        counts.set_counts(self._trainer, most if logged else replace(most, logged=own.logged))
        self._schedules.catch_up()
        return {rank: waited for _, rank, waited in everybody}


class LoadBalanced(EpochMode):
    """Dynamic load balancing: the counters follow the global step, and not this rank's batches.

    The first rank at which an action is due enters the barrier. The others see this
    (:mod:`~lightning_gossip.coordination.pending_barriers`), and join after their current step.

    Args:
        context: of this rank's ``fit``.
        closing: ends this way.
        steps: of the run.
        together: whether all ranks make their steps together.
    """

    def __init__(self, context: EpochContext, closing: ExitStack, steps: TrainingSteps, together: bool) -> None:
        super().__init__(context, closing, together, "Set `load_balancing=False` to give all ranks equal shards.")
        self._steps = steps
        steps.install(closing, context.schedules.catch_up)

    def end_batch(self, end: Callable[[], None]) -> None:
        """Call Lightning's ``end``; then run the actions that are due at the run's step, or at its end."""
        counts.end_batch(trainer := self._trainer, self._decide, end)
        if counts.is_last_batch(trainer) or self._steps.reaches_max_steps or counts.is_stopping(trainer):
            self._await_last_batches(validates=counts.validates_at_end(trainer))
        elif self.together or self._context.has_collectives or not counts.is_accumulating(trainer):
            self._context.intervals.run_due(self._steps)
        if not (self.together or self._all_are_last):
            self._answer_calls()
        self._schedules.check_plateaus()

    def _await_last_batches(self, validates: bool = False) -> None:
        """Wait for the last batches of all ranks; ``validates``: whether this one wants a validation after them."""
        if not self._all_are_last:
            intervals, gather = self._context.intervals, self._membership.gather
            votes = self._meet_at_last_batch(vote := partial(intervals.last_vote, self._steps, validates))
            with self._context.requests.saving_on_all_ranks():
                intervals.end(self._steps, votes or gather(vote(), "the last steps"))

    def end_epoch(self) -> None:
        """Wait for all ranks, and set the counters as DDP has them."""
        self._schedules.idle = not counts.counts_of(self._trainer).batches
        loaders.end_without_batch(self._trainer)
        self._await_last_batches()
        self._await_end()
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
