"""The state that all epoch modes share during a ``fit``: progress, learning-rate schedules and checkpoint triggers."""

from __future__ import annotations

from typing import Any

from lightning_gossip.batches.learning_rates import LearningRateCheck
from lightning_gossip.exchange.run import Run
from lightning_gossip.trainer.epochs.checkpoint_requests import CheckpointRequests
from lightning_gossip.trainer.epochs.intervals import Intervals
from lightning_gossip.trainer.epochs.logged_values import LoggedValues
from lightning_gossip.trainer.epochs.lr_schedules import Schedules
from lightning_gossip.trainer.epochs.progress import Progress
from lightning_gossip.trainer.epochs.throttle import Throttle
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.load_balancing.balancer import LoadBalancer
from lightning_gossip.trainer.load_balancing.steps import TrainingSteps
from lightning_gossip.trainer.speedup import SpeedupMeter


class EpochContext:
    """What lasts for a whole ``fit`` on one rank, in any epoch mode; creating it installs these objects.

    Args:
        trainer: the Trainer, in ``fit``.
        run: of this rank.
        logged_values: of this rank.
        ends_first: whether an epoch with fixed data shards ends for all ranks when the first one has finished.
        balancer: hands out the batches; None if load balancing is off for the whole ``fit``.
        speedup: measures the speed of the run, if that is of interest.
        learning_rates: compares those of the ranks, if their batch sizes may differ.

    Attributes:
        runs_ahead: whether a fast rank could run ahead of others.
        syncs_before_consensus: whether a blocking sync builds the consensus model.
        has_collectives: whether batches contain a collective. Only a balancer can even out the ranks for it, and only
            once the epoch has begun, so ``balancer`` has a flag of its own.
    """

    def __init__(
        self,
        trainer: pl.Trainer,
        run: Run,
        logged_values: LoggedValues,
        ends_first: bool,
        balancer: LoadBalancer | None,
        speedup: SpeedupMeter | None,
        learning_rates: LearningRateCheck | None,
    ) -> None:
        self.trainer, self.run, self.logged_values, self._balancer = trainer, run, logged_values, balancer
        self.speedup, self.learning_rates = speedup, learning_rates
        if speedup is not None:
            run.closing.callback(speedup.close)
        self.syncs_before_consensus = run.scheme.has_blocking_syncs and run.context is not None
        self.runs_ahead = logged_values.runs_ahead and trainer.world_size > 1
        self.ends_first = ends_first and trainer.world_size > 1
        self.has_collectives = False
        self.progress = Progress(trainer, ends_first)
        together, ranks = run.scheme.synchronous, lambda: self.schedules.ranks
        self._steps = None if balancer is None else TrainingSteps(trainer, balancer, together, ranks)
        self.schedules: Schedules = Schedules(trainer, self.progress, self.steps)
        self.intervals = Intervals(trainer, run.closing, run.membership, self.schedules, self.steps)
        self.requests = CheckpointRequests(trainer, run.membership)
        self.throttle = Throttle(run.membership) if self.runs_ahead and not ends_first else None
        counts.keep_in_loop_state(trainer, run.closing, self._loop_state, self._load_loop_state)

    def _loop_state(self) -> dict[str, Any]:
        return ({} if self._steps is None else self._steps.loop_state()) | self.schedules.loop_state()

    def _load_loop_state(self, state: dict[str, Any]) -> None:
        if self._steps is not None:
            self._steps.load_loop_state(state)
        self.schedules.load_loop_state(state)
        self._forget_collectives()  # no hook tells of the finder's load

    def steps(self) -> TrainingSteps | None:
        """Return the steps of the run while batches are load-balanced, and else None."""
        return self._steps if self._balancer is not None and self._balancer.active else None

    def found_collective(self, name: str) -> None:
        """Note that batches contain a collective: ranks must then train the same number."""
        self.has_collectives = True
        if self._balancer is not None and self._balancer.active and not self._balancer.evens_out:
            self._balancer.even_out(name)

    def _forget_collectives(self) -> None:
        """Begin anew after the learning-rate finder, which has a collective in every step and then loads a state."""
        self.has_collectives = False
        if self._balancer is not None:
            self._balancer.evens_out = False

    def until_consensus(self) -> float:
        """Return how many batches, of this rank or of all, remain until a consensus model; ``inf`` if unknown."""
        if (steps := self.steps()) is not None:
            return steps.until_consensus()
        validation = counts.until_validation(self.trainer)
        return min(validation, counts.until_end(self.trainer)) if self.progress.even else validation
