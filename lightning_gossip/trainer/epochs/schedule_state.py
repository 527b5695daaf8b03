"""How far a rank's learning-rate schedules are, for checkpoints and for a change of the epoch mode.

With equal steps, Lightning steps the schedulers, and this is only a record. Otherwise :mod:`.lr_schedules` advances it.
"""

import math
from dataclasses import asdict, dataclass
from typing import Any

from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals import loaders
from lightning_gossip.trainer.internals.names import pl

_KEY = "lightning_gossip"
"""Key of the schedules' position in the checkpoint of Lightning's epoch loop."""

_EQUAL_STEPS_KEY = "lightning_gossip_equal_steps"
"""Key of the position if Lightning steps the schedulers itself; only a resume on another number of ranks needs it."""


@dataclass
class Position:
    """Position of a rank's schedules.

    Attributes:
        ranks: number of ranks that shared the epochs when the schedules were created; 0 before training begins.
        epoch: number of the current epoch.
        due: number of steps of the epoch that were due so far.
        ahead: number of scheduler steps beyond ``due``; negative if some are still missing.
        total: number of steps since the start of the run.
        validated: batches of the epoch at the last validation, on the rank that began it.
        length: batches of an epoch on ``ranks`` ranks, if equal steps were resumed on another number of ranks; else 0.
    """

    ranks: int = 0
    epoch: int = -1
    due: int = 0
    ahead: int = 0
    total: int = 0
    validated: int = 0
    length: int = 0


class ScheduleState:
    """The position of the schedules during a ``fit``.

    Attributes:
        active: whether this package steps the schedulers instead of Lightning.
        is_loaded: whether the position comes from a checkpoint, and no scheduler has caught up since.
        considered: the steps of this epoch that ``ReduceLROnPlateau`` schedulers have seen.
        answered: the epoch and batch of the last call of ``scheduler_steps``, and its result.
    """

    def __init__(self, trainer: pl.Trainer) -> None:
        self._trainer = trainer
        self._members = 1
        self.active = self.is_loaded = False
        self.position = Position()
        self.considered = 0
        self.answered = ((-1, -1), 0)
        self._validating: int | None = None  # the batches at a validation that schedulers have not seen yet
        self._epoch: int | None = None  # to which Lightning's batch counter belongs
        self._of_equal_steps: Position | None = None  # from a checkpoint

    def begin(self, members: int, active: bool) -> None:
        """Continue with newly loaded data, which ``members`` ranks share."""
        was_active = self.active
        self.active = active
        self._members = members
        if not active:
            self.position = Position(self.ranks)
        elif self.position.ranks and not (was_active or self.is_loaded):
            self.position.total = self._trainer.global_step

    def begin_epoch(self) -> None:
        """Note that the batches of an epoch begin."""
        self._epoch = loaders.epoch_of(self._trainer)

    @property
    def ranks(self) -> int:
        """Number of ranks that shared the epochs when the schedules were created."""
        return self.position.ranks or self._members

    def in_this_epoch(self) -> Position:
        """Return the position, after resetting its counts if a new epoch has begun."""
        position = self.position
        if (epoch := loaders.epoch_of(self._trainer)) != position.epoch:
            position.epoch = epoch
            position.due = 0
            position.validated = 0
            self.considered = 0
        return position

    def ends_by_steps(self, length: float) -> bool:
        """Whether schedules last for a number of steps, not for a number of epochs with a ``length`` per rank."""
        most, epochs = self._trainer.max_steps, self._trainer.max_epochs
        if math.isinf(length):
            return True
        return most != -1 and (epochs in (None, -1) or most <= epochs * counts.windows(self._trainer, int(length)))

    def before_validation(self, batches: int) -> None:
        """Note a validation of all ranks, which one of them has begun after ``batches`` batches of the epoch."""
        self.in_this_epoch()
        self._validating = batches

    def take_validated(self) -> range:
        """Return the batches between the last two validations, once after each validation."""
        if self._validating is None:
            return range(0)
        validated = range(self.position.validated + 1, self._validating + 1)
        self.position.validated, self._validating = self._validating, None
        return validated

    def loop_state(self) -> dict[str, Any]:
        """Return entries for the checkpoint of Lightning's epoch loop."""
        return {_KEY: asdict(self.position) if self.active else {}, _EQUAL_STEPS_KEY: self._equal_steps_state()}

    def load_loop_state(self, state: dict[str, Any]) -> None:
        """Continue from the checkpoint of Lightning's epoch loop."""
        self.position = Position(**{"ranks": self.position.ranks} | state.get(_KEY, {}))
        self.considered, self.is_loaded = self.position.due, True
        saved = state.get(_EQUAL_STEPS_KEY)
        self._of_equal_steps = Position(**saved) if saved else None

    def _equal_steps_state(self) -> dict[str, Any]:
        trainer = self._trainer
        by_step = any(config.interval == "step" for config in trainer.lr_scheduler_configs)
        if self.active or self._epoch is None or not by_step or self.ends_by_steps(trainer.num_training_batches):
            return {}
        length = int(trainer.num_training_batches)
        batches = counts.counts_of(trainer).batches - loaders.is_in_step(trainer)
        due = counts.windows(trainer, length) if batches >= length else batches // trainer.accumulate_grad_batches
        return asdict(Position(self.ranks, self._epoch, due, total=trainer.global_step, length=length))

    def keep_saved_length(self, ranks: int) -> None:
        """Keep the schedulers' steps per epoch if equal steps resume on ``ranks`` ranks with another epoch length."""
        saved, self._of_equal_steps = self._of_equal_steps, None
        if saved is None or self.ends_by_steps(saved.length):
            return
        if saved.ranks != ranks and saved.length != self._trainer.num_training_batches:
            self.position = saved

    @property
    def vote(self) -> tuple[int | None, bool, int]:
        """``scheduler_steps``, ``may_lag`` and ``initial_ranks`` for this rank's :class:`~.context.Vote`."""
        may_lag = self.is_loaded and self.position.epoch >= 0 and bool(self._trainer.lr_scheduler_configs)
        return self.made, may_lag, self.position.ranks

    @property
    def made(self) -> int | None:
        """Number of steps that this rank's schedulers had made, if a checkpoint without a position was loaded.

        None in all other cases, and if no scheduler knows the number.
        """
        if self.position.ranks or not self._trainer.fit_loop.restarting:
            return None
        by_step = (c for c in self._trainer.lr_scheduler_configs if c.interval == "step" and c.frequency == 1)
        return next((getattr(c.scheduler, "last_epoch", None) for c in by_step if not c.reduce_on_plateau), None)
