"""``global_step`` with load balancing: a step is one batch per replica, as under DDP, whichever ranks train them.

A batch's ticket tells in which step DDP would train it. Before and after each batch, a rank sets ``global_step`` and
the loggers' step from it, so a slow rank passes steps and a fast one stays on some. Ranks that make their steps
together count their own batches instead. Positions here are numbers of DDP's batches in the epoch.

No rank passes a position at which a checkpoint or a validation is due. The first one to reach it waits at a barrier,
the others follow after their step, and all continue from there. The last position, of the epoch or of ``max_steps``, is
acted on only when all ranks have trained their batches up to it.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

from lightning_gossip.formats.checkpoints import position_without_record
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals import loaders, uneven
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.load_balancing.balancer import LoadBalancer

_KEY = "lightning_gossip_steps"
"""Key of the position in the checkpoint of Lightning's epoch loop."""


@dataclass
class _Position:
    """Position of a rank in an epoch.

    Attributes:
        epoch: its number.
        steps, logged, batches: Lightning's counters at its start.
        done: the number of DDP's batches that count as trained.
        acted: the position up to which all ranks have saved and validated.
    """

    epoch: int = -1
    steps: int = 0
    logged: int = 0
    batches: int = 0
    done: int = 0
    acted: int = 0


class TrainingSteps:
    """Keeps Lightning's counters of one rank at the run's step, while batches are load-balanced.

    Args:
        balancer: distributes the batches.
        together: whether all ranks make their steps together.
        ranks: returns the number of batches in a step. It stays if ranks are lost, so that schedules keep their length.

    Attributes:
        reaches_max_steps: whether this rank's current batch is its last one before ``max_steps``, within the epoch.
        is_finite: whether the stream of any rank has ended in this epoch.
    """

    def __init__(self, trainer: pl.Trainer, balancer: LoadBalancer, together: bool, ranks: Callable[[], int]) -> None:
        self._trainer = trainer
        self._balancer = balancer
        self._together = together
        self._ranks = ranks
        self._position = _Position()
        self._is_loaded = self.reaches_max_steps = self.is_finite = False
        self._reached = 0  # the position of this rank's batches, which an action may keep it from
        self._steps = self._logged = 0  # `global_step` as set last, and the step up to which loggers have values
        self._updates = self._batches = 0  # of this rank; under manual optimization a batch has any number of updates

    def install(self, closing: ExitStack, then: Callable[[], None]) -> None:
        """Take over the counters; ``then`` is called before a batch's hooks, once they are set."""
        self._balancer.install(closing)
        uneven.follow_batches(
            self._trainer, closing, partial(self._begin_batch, then), lambda: self.reaches_max_steps, self._log_step
        )

    def loop_state(self) -> dict[str, Any]:
        """Return entries for the checkpoint of Lightning's epoch loop."""
        return {_KEY: asdict(self._position)}

    def load_loop_state(self, state: dict[str, Any]) -> None:
        """Continue from the checkpoint of Lightning's epoch loop."""
        self._position = _Position(**state.get(_KEY, {}))
        self._is_loaded = True
        self._balancer.evens_out = False  # the learning-rate finder's collectives have ended

    def _locate(self) -> _Position:
        """Return the position, after bringing it up to date if the epoch has changed or a checkpoint was loaded."""
        epoch = loaders.epoch_of(self._trainer)
        is_new_epoch = self._position.epoch != epoch
        if is_new_epoch:
            self._position = self._first_position(epoch)
        if is_new_epoch or self._is_loaded:
            self._catch_up()
        return self._position

    def _first_position(self, epoch: int) -> _Position:
        """Return the position at which this rank enters an epoch."""
        own = counts.counts_of(self._trainer)
        finished_batches = own.batches - int(loaders.is_in_batch(self._trainer))
        counters = {"steps": own.steps, "logged": own.logged, "batches": finished_batches}
        done = self._in_steps(self._balancer.queue.begun(None)) if self._balancer.is_open else 0
        return _Position(epoch, **position_without_record(counters, done, self._steps_at, self._windows))

    def _catch_up(self) -> None:
        """Move on to the position of ``global_step``, and count the checkpoints and validations up to it as done."""
        position = self._position
        global_step = counts.counts_of(self._trainer).steps
        # a checkpoint has the step of the rank that asked for it, which may be ahead of the stored position
        position.done = max(position.done, self._at(global_step - position.steps))
        position.acted = position.done
        self._reached = position.done
        self._logged = position.logged + self._windows(position.done)
        self._steps = global_step
        self._is_loaded = False
        self.reaches_max_steps = False

    # -- units --------------------------------------------------------------------------------------------------------

    def _in_steps(self, batches: int) -> int:
        return -(-batches // self._ranks())

    @property
    def shard_length(self) -> int:
        """The last position of the epoch."""
        return self._in_steps(self._balancer.queue.total) if self._balancer.is_open else uneven.UNKNOWN

    def _windows(self, position: int) -> int:
        """Return the accumulation windows that are complete at a position. The epoch's last one may be short."""
        every = self._trainer.accumulate_grad_batches
        return position // every + bool(position % every and position >= self.shard_length)

    def _steps_at(self, position: int) -> int:
        if self._trainer.lightning_module.automatic_optimization or not self._batches:
            return self._windows(position)
        return position * self._updates // self._batches

    def _at(self, steps: int) -> int:
        """Return the first position with this many steps in the epoch; 0 if that is not known yet."""
        if self._trainer.lightning_module.automatic_optimization:
            return min(self.shard_length, steps * self._trainer.accumulate_grad_batches)
        return min(self.shard_length, -(-steps * self._batches // self._updates)) if self._updates else 0

    @property
    def _last(self) -> int:
        """The last position of the epoch or of the run."""
        most = self._trainer.max_steps
        return (most != -1 and self._at(most - self._locate().steps)) or self.shard_length

    def _of_batch(self, later: int = 0) -> int | None:
        """Return the position after this rank's current batch, or its next one; None if there is none."""
        begun = self._balancer.begun(later)
        if begun is not None and (self._together or self._balancer.evens_out):
            own = counts.counts_of(self._trainer).batches - self._locate().batches + later
            begun = own * len(self._balancer.queue.members)
        return None if begun is None else min(self.shard_length, self._in_steps(begun))

    def in_epoch(self, with_batch: bool = False) -> int:
        """Return the epoch's steps that are done, or will be ``with_batch``; one for a batch, with any optimizers."""
        if not with_batch:
            return self._windows(self._locate().done)
        return self._windows(
            self._last if self._of_batch(1) is None or self.reaches_max_steps else self._of_batch() or 0
        )

    @property
    def stops_early(self) -> bool:
        """Whether ``max_steps`` ends the run before the end of this epoch."""
        return self._last < self.shard_length

    # -- a batch ------------------------------------------------------------------------------------------------------

    def _begin_batch(self, then: Callable[[], None]) -> None:
        self._balancer.begin_batch()
        position = self._locate()
        after = min(self._of_batch() or 1, self._last)
        while position.done < after - 1 and not (self.pending or self._due_at(position.done + 1)):
            position.done += 1
        self.reaches_max_steps = (self._of_batch(1) or 0) > self._last
        self._show(position.logged + self._windows(position.done + 1))
        then()

    def end_batch(self) -> None:
        """Count the current batch, after its optimization."""
        self._updates += self._trainer.global_step - self._steps
        self._batches += 1
        self.reaches_max_steps = (self._of_batch(1) or 0) > self._last
        ends = self.reaches_max_steps or counts.is_last_batch(self._trainer)
        self._reached = min(self._of_batch() or 0, self._last - (not ends))
        self.advance()

    def advance(self, reached: int = 0) -> None:
        """Count up to the position of this rank's batches, or to ``reached``, unless an action is due before it."""
        position = self._locate()
        self._reached = max(self._reached, reached)
        while position.done < self._reached and not self.pending:
            position.done += 1
        self._show(position.logged + self._windows(position.done))

    def _show(self, step: int) -> None:
        """Set Lightning's counters; monitors log in the batch that takes the loggers to ``step`` if it is due."""
        position = self._position
        every = vars(self._trainer)["log_every_n_steps"] or 1
        self._steps = max(self._steps, position.steps + self._steps_at(position.done))
        logged = step - step % every - 1 if step - step % every > self._logged else max(step - 1, self._logged)
        counts.set_counts(self._trainer, replace(counts.counts_of(self._trainer), steps=self._steps, logged=logged))

    def _log_step(self) -> None:
        """Give loggers the latest values for each step that is due and has none."""
        position = self._locate()
        every = vars(self._trainer)["log_every_n_steps"]
        step = position.logged + self._windows(position.done)
        for due in range((self._logged // every + 1) * every, step + 1, every) if every else ():
            uneven.log_step(self._trainer, due - 1)
        self._logged = max(self._logged, step)

    # -- checkpoints and validations ----------------------------------------------------------------------------------

    @property
    def _validates_every(self) -> tuple[float, int]:
        """Batches between validations, and the batches before this epoch that count, if the epoch has any."""
        trainer = self._trainer
        if trainer.val_check_batch in (None, 0, math.inf):
            return math.inf, 0
        interval = trainer.val_check_interval
        every = max(1, int(self.shard_length * interval)) if isinstance(interval, float) else interval
        before = uneven.batches_before(trainer) + self._position.batches
        return every, before if trainer.check_val_every_n_epoch is None else 0

    def _due_at(self, position: int) -> list[str]:
        before, steps = (self._position.steps + self._steps_at(each) for each in (position - 1, position))
        every, earlier = self._validates_every
        saves = uneven.checkpoints_at(self._trainer, steps) if steps > before else []
        validates = (earlier + position) % every == 0 and counts.validates_in_epoch(self._trainer)
        return [*saves, counts.VALIDATION] if validates else saves

    @property
    def pending(self) -> list[str]:
        """Names of the checkpoints and the validation that are due at this rank's position."""
        position = self._locate()
        return self._due_at(position.done) if position.done > position.acted else []

    def until_consensus(self) -> float:
        """Return the number of batches of all ranks until a validation or the run's end; ``inf`` if unknown."""
        trainer = self._trainer
        every, earlier = self._validates_every
        done = self._locate().done
        position = self._last if self.stops_early or trainer.current_epoch + 1 == trainer.max_epochs else math.inf
        if every < math.inf and counts.validates_in_epoch(trainer):
            due = done + every - (earlier + done) % every
            position = due if due <= self._last else position
        if position == math.inf:
            return position
        return min(position * self._ranks(), self._balancer.queue.total) - (self._balancer.begun() or 0)

    @property
    def vote(self) -> tuple[int, int, int]:
        """This rank's position, its ``global_step``, and the position up to which it knows of actions.

        A plain tuple, because it travels with a barrier.
        """
        position = self._locate()
        return position.done, self._steps, position.acted

    @contextmanager
    def at(self, done: int, steps: int, acts: bool = False) -> Iterator[None]:
        """Move on to a position of all ranks, for an action in the context; ``acts``: it is the one due there."""
        position = self._locate()
        position.done = max(position.done, done)
        self._steps = max(self._steps, steps)
        position.acted = max(position.acted, done * acts)
        self._show(position.logged + self._windows(position.done))
        self._log_step()
        there = counts.Counts(position.batches + done, steps, position.logged + self._windows(done) - 1)
        with counts.counting_as(self._trainer, there, done >= self.shard_length):
            yield
        self.advance()

    # -- an epoch's end -----------------------------------------------------------------------------------------------

    @property
    def reached(self) -> int:
        """The position at which the epoch ends if no rank gets further than this one."""
        return (
            self._last
            if self.reaches_max_steps or self._of_batch(1) is None
            else max(self._locate().done, self._reached)
        )

    @property
    def stream_has_ended(self) -> bool:
        """Whether this rank's stream has ended, though it has tickets left."""
        return counts.is_last_batch(self._trainer) and self._balancer.begun(1) is not None and self._balancer.streams

    def show_end(self) -> None:
        """Set the counters as DDP has them after the last batch of an epoch."""
        position = self._locate()
        logged = position.logged + self._windows(position.done)
        counts.set_counts(self._trainer, counts.Counts(position.batches + position.done, self._steps, logged))

    def end_epoch(self) -> None:
        """End the epoch, after all actions."""
        self.show_end()
        self.reaches_max_steps = False
        if self.is_finite:
            self._balancer.end_stream()
