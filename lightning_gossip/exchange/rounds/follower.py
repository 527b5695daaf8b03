"""Keeps a rank that has run out of data in the rounds of LocalSGD and DiLoCo with a fixed period.

Such a rank waits at a barrier, and posts the others' rounds from there. The result is as if it took their steps with a
learning rate of 0: its first round carries its remaining progress, and later ones a pseudo-gradient of zero. Leaving it
out instead would make its global parameters and momentum differ from those of the others.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from lightning_gossip.coordination.barrier import Barrier
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.exchange.run import Run
from lightning_gossip.exchange.wrapper import ExchangeWrapper
from lightning_gossip.replica.checks.trained_weights import TrainedWeights
from lightning_gossip.replica.updates import Move, Moved

log = logging.getLogger(__name__)


class RoundFollower(ExchangeWrapper):
    """Takes part in rounds while this rank waits at a barrier.

    All ranks skip those rounds instead if the barrier is within a step, or if the script has swapped other weights in.
    """

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._run = run
        self._trained = TrainedWeights(run.replica.parameters)
        run.closing.callback(self._trained.forget)
        self._notes_weights = run.replica.may_swap and run.exchanges and run.membership.place.world_size > 1
        self._paused_at = 0
        self._has_followed = self._has_warned = False

    def end_step(self) -> None:
        """End a step, and note the weights that it has left."""
        self.inner.end_step()
        if self._notes_weights:
            self._trained.note()

    @contextmanager
    def around_move(self, moved: Moved) -> Iterator[Move | None]:
        """Count the result of a round between two steps as trained weights."""
        with self.inner.around_move(moved) as move:
            yield move
        if self._notes_weights and self._run.may_move:
            self._trained.note()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a checkpoint, whose weights count as trained."""
        self._trained.forget()
        self.inner.load_state_dict(state)

    def continue_from(self, step: int) -> None:
        """Continue from a checkpoint without replicas, whose weights count as trained."""
        self._trained.forget()
        self.inner.continue_from(step)

    def pause(self) -> None:
        """Complete the transfers in flight, and follow the others' rounds from now on."""
        self._exchange.pause()
        if not self._has_followed:  # else a barrier interrupts a wait in which rounds have advanced the step
            self._paused_at = self._exchange.step
        self._set_following(self._run.may_move)

    def resume(self, barrier: Barrier) -> None:
        """Continue at the step of the rank that has trained the longest."""
        lags = barrier.clock > self._paused_at and self._run.may_move and not self._membership.joining
        self._exchange.resume(barrier)
        lags = lags and self.inner.decide(self._trained.are_in_module())
        if isinstance(self._exchange, Rounds) and (lags or self._has_followed):
            self._run.call_between_steps(self._exchange.apply_due)
        if lags:
            self.inner.copy_first()
        self._paused_at, self._has_followed = self._exchange.step, False
        self._set_following(True)  # for a wait that this barrier has interrupted

    def _set_following(self, on: bool) -> None:
        if isinstance(self._exchange, Rounds) and not self._membership.joining:
            self._membership.coordinator.posted_rounds.follow = partial(self._follow, self._exchange) if on else None

    def _follow(self, rounds: Rounds, first: int, step: int, content: int) -> None:
        posted = self._membership.coordinator.posted_rounds
        if first <= rounds.posted_at and not (posted.last_step or self._has_followed):
            # That round was dropped before the last barrier, at which the others waited within a step. It stays so.
            posted.refuse(first - 1)
            return
        if step <= rounds.posted_at:
            return
        if not self._trained.are_in_module():
            self._warn_of_swap(rounds.rank)
        elif content == rounds.content():
            self._has_followed = True
            posted.note_found()
            self._run.call_between_steps(partial(rounds.follow, first, step))
            return
        else:
            log.warning(
                "Rank %d has run out of data, and the other ranks have changed which parameters they train. The round"
                " of step %d and later ones are skipped until this rank trains again.",
                *(rounds.rank, step),
            )
        posted.refuse(max(rounds.posted_at, first - 1))

    def _warn_of_swap(self, rank: int) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "Rank %d has run out of data, and its weights were changed after its last step, so the rounds are"
                " skipped until it trains again. Call `wait_for_all()` before you swap in other weights.",
                rank,
            )
