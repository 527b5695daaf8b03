"""Epoch modes for ranks with different numbers of batches. Each patches Lightning's loop while it lasts.

With :class:`UnevenShards`, the numbers differ or are unknown, or the first rank ends the epoch. The ranks then agree on
validations, checkpoints and the epoch's end, and their schedulers follow the progress of all ranks.
:mod:`..load_balancing.mode` also makes Lightning's counters follow the global step.
"""

import logging
import math
import time
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import astuple, replace
from functools import partial
from typing import Any, NamedTuple, override

from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.epochs.checkpoint_requests import CheckpointRequests
from lightning_gossip.trainer.epochs.context import BY_ALL, EpochContext, EpochMode
from lightning_gossip.trainer.epochs.logged_values import align, fingerprint
from lightning_gossip.trainer.epochs.lr_schedules import GlobalSteps, Schedules
from lightning_gossip.trainer.epochs.progress import Progress
from lightning_gossip.trainer.epochs.step_collectives import StepCollectives
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals import uneven
from lightning_gossip.trainer.internals.counters import VALIDATION
from lightning_gossip.trainer.internals.names import MisconfigurationException

log = logging.getLogger(__name__)

LAST_STEP = "the last step"
LAST_BATCHES = "the last batches of an epoch"

LONG = 0.1
"""Fraction of an epoch that ranks may wait for others without a warning."""


class Pace(NamedTuple):
    """What a mode needs to know if ranks do not wait for each other in every step. The defaults are for those that do.

    Attributes:
        together: whether the counters of ranks agree while they have batches.
        found_collective: called after a batch in which the script has called a collective of ``torch.distributed``.
        settle: reduces the values that steps have logged with ``sync_dist=True``.
        end_pauses: called after the last batch; returns the seconds that this rank has paused for slower ones.
        steps: returns the global steps while batches are load-balanced, and else None.
    """

    together: bool = True
    found_collective: Callable[[], None] = lambda: None
    settle: Callable[[], None] = lambda: None
    end_pauses: Callable[[], float] = lambda: 0.0
    steps: Callable[[], GlobalSteps | None] = lambda: None


class UnequalSteps(EpochMode):
    """Ranks end an epoch at different steps. A finished rank waits, and joins the others' validations and checkpoints.

    Args:
        remedy: advice for ranks that run out of batches while others need them in a collective.
    """

    has_equal_steps = False

    def __init__(self, context: EpochContext, pace: Pace, remedy: str) -> None:
        super().__init__(context)
        self._membership = context.run.membership
        self._actions = context.run.membership.actions
        self._pace = pace
        self._remedy = remedy
        self._progress = Progress(context, pace.together)
        self._schedules = Schedules(context, self._progress, pace.steps)
        self._requests = CheckpointRequests(context)
        self._all_are_last = False  # whether all ranks are at their last batch of the epoch
        self._actions.pending_barriers.watched = LAST_BATCHES
        self._collectives = StepCollectives(context.trainer, self._membership, pace.found_collective, remedy)
        uneven.decide_checkpoints(
            context.trainer, context.mode_closing, self._decide, self._requests.saving_on_all_ranks
        )

    @override
    def run_batch(self, batch: Callable[[], None]) -> None:
        self._collectives.run_batch(batch)

    @override
    def save(self, *args: Any, **kwargs: Any) -> Any:
        """Save a checkpoint. If the other ranks may not reach this step, first ask them to take part."""
        save = partial(self._requests.request, self._pace.together) if self._requests.is_needed else self._context.save
        return save(*args, **kwargs)

    @override
    def is_at_epoch_end(self) -> bool:
        return self._all_are_last

    @override
    def scheduler_steps(self) -> int:
        return self._schedules.claim_due_steps()

    @override
    def _check_plateaus(self) -> None:
        self._schedules.check_plateaus()

    def _decide(self, what: str, own: Callable[[], bool]) -> bool:
        """Return whether all ranks do ``what`` now; ``own`` returns whether it is due by this rank's counters."""
        return False

    def _answer_calls(self) -> None:
        """Take part in the actions at which other ranks wait, unless this rank accumulates gradients."""
        while not counts.is_accumulating(self._trainer):
            called = self._actions.pending_barriers.awaited_barrier
            if called is None or not self._actions.run(called):
                break

    def _meet_at_last_batch(self, vote: Callable[[], Any] = tuple) -> list[Any] | None:
        """Wait until all ranks are at their last batch; return their votes, if these are small."""
        with self._collectives.none_left():
            votes = self._wait_for_all(LAST_BATCHES, vote)
        self._all_are_last = True
        return votes

    def _await_end(self) -> None:
        """Wait until all ranks have ended their last batch."""
        self._pace.settle()
        fingerprints = self._wait_for_all("the end of an epoch", partial(fingerprint, self._trainer))
        align(self._trainer, self._membership, fingerprints)
        self._all_are_last = False

    def _wait_for_all(self, reason: str, own: Callable[[], Any] = tuple) -> list[Any] | None:
        if self._membership.joining:  # its donor had batches left that the other ranks have trained meanwhile
            self._context.run.steps.begin_first()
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


class UnevenShards(UnequalSteps):
    """Fixed data shards whose lengths differ or are unknown.

    A rank without further batches waits at the end of the epoch, and takes part in each validation and checkpoint of
    the others. If ranks have their own pace, the first one that is due calls the others, and they use its counters. A
    rank that reaches the same count later starts no other barrier. Once all are at their last batch, they continue with
    the largest counters, and one rank that is due is enough.

    Args:
        may_balance: whether the loader would be load-balanced with ``load_balancing=True``.
    """

    def __init__(self, context: EpochContext, may_balance: bool, pace: Pace | None = None) -> None:
        remedy = "Give all ranks the same number of batches, for example with `Trainer(limit_train_batches=…)`."
        super().__init__(context, pace or Pace(), remedy)
        self._even_out_intervals(context.lengths, [vote.validates_every for vote in context.votes])
        self._how_to_gain = "`load_balancing=True` gives faster ranks more batches; " if may_balance else ""
        self._how_to_gain += "`epoch_ends='first'` ends epochs when the first rank has finished."
        self._done: dict[str, counts.Counts] = {}  # counters at the last execution of each action
        self._wanted: dict[str, counts.Counts] = {}  # due actions, with this rank's counters at that time
        self._has_ended = False  # by `max_steps`, on all ranks
        self._began = time.monotonic()  # start of the epoch
        self._waited = 0.0  # seconds of waiting for other ranks
        for what in context.acts:
            self._actions.register(what, partial(self._act, what))
        self._actions.register(LAST_STEP, self._end_by_steps)

    def _even_out_intervals(self, lengths: list[float], checks: list[Any]) -> None:
        trainer = self._trainer
        if len(set(lengths)) == 1 and lengths[0] != math.inf:
            return
        if self._membership.backend == "nccl" and trainer.world_size > 1:
            raise MisconfigurationException(
                f"The ranks have unequal or unknown numbers of training batches, {lengths}, which is not"
                " supported on NCCL. Give all ranks the same number, or set `process_group_backend='gloo'`."
            )
        if known := [check for length, check in zip(lengths, checks, strict=True) if length and check is not None]:
            trainer.val_check_batch = max(known)
        if not trainer.num_training_batches:
            uneven.begin_without_batches(trainer)

    @override
    def end_with_first_rank(self) -> None:
        ends = self._actions.pending_barriers.is_awaited(LAST_BATCHES)
        ranks = self._context.run.ranks
        # the ranks of a replica hear of it at different moments, but need each other in every backward pass
        if ends if ranks is None else ranks.decide(ends):
            uneven.end_with_next_batch(self._trainer)

    def _decide(self, what: str, own: Callable[[], bool]) -> bool:
        if counts.is_last_batch(self._trainer):
            self._await_last_batches()
        here = counts.counts_of(self._trainer)
        done = self._done.get(what)
        if self._all_are_last:
            # a rank whose epoch ended early may have started this action at the same count
            again = done is not None and (done.batches, done.steps) == (here.batches, here.steps)
            with changed(self._trainer, val_check_batch=1) if self._drops_validation(here.batches) else nullcontext():
                is_due = own() and not again
            return self._ask(what, here if is_due else None) is not None
        if self._pace.together:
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
        return batches // every < max(self._context.lengths) // every

    @override
    def end_batch(self, end: Callable[[], None]) -> None:
        """End the batch. If ranks count their own steps, start or join the validations and checkpoints that are due."""
        uneven.end_batch(self._trainer, self._decide, end)
        if not (self._pace.together or self._all_are_last):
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
                self._context.schedules.before_validation(agreed[0].batches)
        return agreed

    def _act(self, what: str) -> None:
        """Enter the barrier for ``what``, and act with the counters of the first rank on which it is due."""
        if (there := self._ask(what, self._wanted.get(what))) is not None:
            with counts.counting_as(self._trainer, *there):
                self._context.acts[what]()
            if what == VALIDATION:
                self._schedules.check_plateaus()

    def _end_by_steps(self) -> None:
        """End training on all ranks, at the largest number of steps of any rank."""
        self._count_most(logged=True, reason=LAST_STEP)
        self._has_ended = True

    def _await_last_batches(self) -> None:
        if not self._all_are_last:
            finished = time.monotonic() - self._pace.end_pauses()
            self._meet_at_last_batch()
            self._waited = time.monotonic() - finished
            self._count_most(logged=False)

    @override
    def end_epoch(self) -> None:
        """Wait for all ranks, and continue with the largest counters."""
        self._schedules.idle = not counts.counts_of(self._trainer).batches
        if self._schedules.idle:
            uneven.end_without_batch(self._trainer)
        self._await_last_batches()
        lasted = time.monotonic() - self._began
        self._await_end()
        self._done.clear()
        self._wanted.clear()
        line = who_waited(self._count_most(logged=True), lasted)
        if line and self._trainer.is_global_zero and not self._context.ends_first:
            log.warning("epoch %d: %s %s", self._trainer.current_epoch, line, self._how_to_gain)
        self._began = time.monotonic()
        self._progress.begin_epoch()

    def _count_most(self, logged: bool, reason: str = "the counts of all ranks") -> dict[int, float]:
        """Set this rank's counters to the largest of all ranks; return how long each has waited at the epoch's end."""
        own = counts.counts_of(self._trainer)
        everybody = self._membership.gather((astuple(own), self._membership.place.rank, self._waited), reason)
        most = counts.Counts(*map(max, zip(*(counted for counted, _, _ in everybody), strict=True)))
        counts.set_counts(self._trainer, most if logged else replace(most, logged=own.logged))
        self._schedules.catch_up()
        return {rank: waited for _, rank, waited in everybody}


def who_waited(waited: Mapping[int, float], lasted: float) -> str | None:
    """Return a message about ranks that waited long at the end of an epoch; None if no rank did.

    The shortest wait of all ranks is the duration of the barrier itself, and is subtracted.

    Args:
        waited: the seconds that each rank has waited.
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
