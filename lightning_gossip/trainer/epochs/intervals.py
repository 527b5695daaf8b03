"""``max_time``, ``train_time_interval`` and a ``val_check_interval`` in time, without a collective in every batch.

The first rank whose clock says that something is due requests it (:mod:`~lightning_gossip.coordination.actions`), and
all ranks run it between two batches.
"""

from lightning_gossip.trainer.epochs.context import EpochContext
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals.counters import VALIDATION
from lightning_gossip.trainer.internals.timers import STOP, Timers

BY_CLOCK = "a stop, a checkpoint or a validation by the clock"


class Intervals:
    """Requests what is due by this rank's clock, and runs what any rank has requested.

    Attributes:
        has_timers: whether the Trainer has an interval or a limit in time, and several ranks.
    """

    def __init__(self, context: EpochContext) -> None:
        self._context = context
        self._trainer = context.trainer
        self._membership = context.run.membership
        self._actions = self._membership.actions
        self._timers = Timers(context.trainer)
        self.has_timers = bool(self._timers) and context.trainer.world_size > 1
        self._actions.register(BY_CLOCK, self._act_by_clock)
        if self.has_timers:
            self._timers.install(context.run.closing)

    @property
    def is_called(self) -> bool:
        """Whether a rank has requested something here, as far as this one knows."""
        return self._actions.called == BY_CLOCK

    def check_clock(self, with_all: bool = False) -> None:
        """Request what is due on this rank, or ask all ranks' clocks now if ``with_all``; called after every batch."""
        if with_all:
            self._actions.run(BY_CLOCK)
        elif self._timers.due():
            self._actions.request(BY_CLOCK)

    def _act_by_clock(self) -> None:
        trainer, mode = self._trainer, self._context.mode
        wanted = self._timers.due()
        own = wanted, mode.counters(), counts.is_last_batch(trainer), self._context.is_validated, self._actions.called
        dues, places, lasts, validated, called = zip(*self._membership.collect(own, BY_CLOCK), strict=True)
        if BY_CLOCK in called:
            self._actions.finish(BY_CLOCK)
        if due := set().union(*dues):
            with mode.counting_as(counts.Counts(*map(max, zip(*places, strict=True))), all(lasts)):
                mode.act([])
                self._timers.stop_and_save(due)
                stops = STOP in due and counts.validates_at_end(trainer) and not all(validated)
                mode.act([VALIDATION] if stops or VALIDATION in due else [])
