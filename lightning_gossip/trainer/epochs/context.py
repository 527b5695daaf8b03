"""The state that lasts for a whole ``fit``, and the epoch mode for ranks with equal numbers of batches."""

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import astuple
from functools import partial
from typing import Any, NamedTuple

from lightning_gossip.exchange.run import Run
from lightning_gossip.trainer.epochs.schedule_state import ScheduleState
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals import interruptions
from lightning_gossip.trainer.internals.counters import VALIDATION
from lightning_gossip.trainer.internals.names import pl

BY_ALL = "trainer.save_checkpoint, which every rank must call, also those without `is_global_zero`"
"""Reason of the first barrier of a checkpoint. Errors show it if other ranks do not come."""


class Vote(NamedTuple):
    """What a rank knows once its data is loaded. It travels as a plain tuple, which a barrier can carry.

    Attributes:
        length, validates_every, begun: batches in the epoch, between validations, and so far.
        scheduler_steps: the steps that its schedulers have made, if a checkpoint has not recorded their position.
        may_lag: whether schedulers from a checkpoint may be behind the run.
        initial_ranks: the number of ranks with which the run began; 0 before training.
        settings: :func:`..data.derived_settings` if the ranks have different batch sizes; else empty.
        has_logger: whether its Trainer has a logger.
    """

    length: float
    validates_every: float | None
    begun: int
    scheduler_steps: int | None
    may_lag: bool
    initial_ranks: int
    settings: dict[str, Any]
    has_logger: bool


class EpochContext:
    """What one rank keeps when its data is reloaded, and the epoch mode is chosen again.

    Attributes:
        ends_first: whether an epoch with fixed data shards ends for all ranks when the first one has finished.
        votes, lengths: what each rank reported about its current data, and its number of batches (``inf`` if unknown).
        mode, mode_closing: the current epoch mode, and the stack that removes its patches.
        acts: functions that run a validation or save an ``every_n_train_steps`` checkpoint, by name.
        save: saves a checkpoint; all ranks must call it.
        begin_data, data_state: note that an epoch begins, and return what a checkpoint needs to repeat its order.
        saved_steps: the step of the last checkpoint that a rank has requested, by path.
        is_validated: whether this rank has trained no batch since the last validation.
        syncs_before_consensus: whether a blocking sync builds the consensus model.
    """

    save: Callable[..., Any]
    begin_data: Callable[[], None]
    data_state: Callable[[], dict[str, Any]]

    def __init__(self, trainer: pl.Trainer, run: Run, ends_first: bool) -> None:
        self.trainer = trainer
        self.run = run
        self.ends_first = ends_first and trainer.world_size > 1
        self.votes: list[Vote] = []
        self.lengths: list[float] = [1]
        self.schedules = ScheduleState(trainer)
        self.mode = EpochMode(self)
        self.mode_closing = run.closing.enter_context(ExitStack())
        saves = counts.step_checkpoints(trainer).items()
        self.acts = {what: partial(counts.save_at_step, trainer, callback) for what, callback in saves}
        self.acts[VALIDATION] = partial(counts.run_validation, trainer)
        self.saved_steps: dict[str, int] = {}
        self.is_validated = False
        self.syncs_before_consensus = run.scheme.has_blocking_syncs and run.context is not None

    @property
    def is_even(self) -> bool:
        """Whether all ranks have the same number of batches, or an unknown one."""
        return len(set(self.lengths)) == 1


class EpochMode:
    """Equal steps: Lightning's counters, schedulers and intervals stay as they are. :mod:`.modes` has the others."""

    has_equal_steps = True

    def __init__(self, context: EpochContext) -> None:
        self._context = context
        self._trainer = context.trainer

    def end_with_first_rank(self) -> None:
        """With ``epoch_ends="first"``, make the next batch the last one if another rank has finished."""

    def run_batch(self, batch: Callable[[], None]) -> None:
        """Fetch a batch, train on it and call its hooks."""
        batch()

    def end_batch(self, end: Callable[[], None]) -> None:
        """Call Lightning's ``on_advance_end``, which validates if that is due."""
        end()

    def is_at_epoch_end(self) -> bool:
        """Whether no rank trains a further batch in this epoch."""
        return interruptions.ends_epoch(self._trainer)

    def end_epoch(self) -> None:
        """Called after this rank's last batch, before the ``on_train_epoch_end`` hooks."""

    def save(self, *args: Any, **kwargs: Any) -> Any:
        """Handle a call of ``trainer.save_checkpoint``."""
        return self._context.save(*args, **kwargs)

    def scheduler_steps(self) -> int:
        """Return how often a script with manual optimization must step its schedulers after this batch."""
        return 1

    def counters(self) -> tuple[int, int, int]:
        """Return this rank's batches, ``global_step`` and logging step, as they were within the last batch."""
        batches, step, logged = astuple(counts.counts_of(self._trainer))
        return batches, step, logged - (not counts.is_accumulating(self._trainer))

    def counting_as(self, there: counts.Counts, is_last_batch: bool) -> AbstractContextManager[None]:
        """Return a context in which the Trainer has the :meth:`counters` that all ranks have agreed on."""
        return counts.counting_as(self._trainer, there, is_last_batch)

    def act(self, names: list[str]) -> None:
        """Run these checkpoints and validations with all ranks, whose counters are equal."""
        for what in names:
            if what == VALIDATION:
                self._context.schedules.before_validation(counts.counts_of(self._trainer).batches)
            self._context.acts[what]()
        self._check_plateaus()

    def _check_plateaus(self) -> None:
        self._context.schedules.take_validated()
