"""Keeps a rank that has run out of data in the rounds of LocalSGD and DiLoCo with a fixed period.

Such a rank waits at a barrier, and posts the others' rounds from there. The result is as if it took their steps with a
learning rate of 0: its first round carries its remaining progress, and later ones a pseudo-gradient of zero. Leaving it
out instead would make its global parameters and momentum differ from those of the others.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from lightning_gossip.coordination.barrier import Barrier
from lightning_gossip.exchange.interface import Exchange
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.exchange.shared_replica import SharedReplica
from lightning_gossip.membership.fixed import Membership

log = logging.getLogger(__name__)


@dataclass(eq=False)
class RoundFollower:
    """Pauses and resumes an exchange at barriers, and lets it take part in rounds meanwhile.

    Args:
        exchange: of this rank. With ``shared``, only the replica's first rank has rounds.
        membership: of this rank.
        call: makes a call that may change the parameters outside a step.
        shared: the replica, if several ranks train it with DDP.
        may_move: returns whether the current barrier may change the parameters. If not, all ranks skip the rounds that
            this rank has not posted.
        holds_trained: returns whether the module holds the weights that training has left. If not, they skip them too.
    """

    exchange: Exchange
    membership: Membership
    call: Callable[[Callable[[], None]], None]
    shared: SharedReplica | None
    may_move: Callable[[], bool]
    holds_trained: Callable[[], bool]

    def __post_init__(self) -> None:
        self._paused_at = 0
        self._has_followed = self._has_warned = False

    def pause(self) -> None:
        """Complete the transfers in flight, and follow the others' rounds from now on."""
        self.exchange.pause()
        if not self._has_followed:  # else a barrier interrupts a wait in which rounds have advanced the step
            self._paused_at = self.exchange.step
        self._set_following(self.may_move())

    def resume(self, barrier: Barrier) -> None:
        """Continue at the step of the rank that has trained the longest."""
        lags = barrier.clock > self._paused_at and self.may_move() and not self.membership.joining
        self.exchange.resume(barrier)
        if lags:
            lags = self.holds_trained() if self.shared is None else self.shared.decide(self.holds_trained())
        if isinstance(self.exchange, Rounds) and (lags or self._has_followed):
            self.call(self.exchange.apply_due)
        if lags and self.shared is not None:
            self.shared.copy_first()
        self._paused_at, self._has_followed = self.exchange.step, False
        self._set_following(True)  # for a wait that this barrier has interrupted

    def _set_following(self, on: bool) -> None:
        if isinstance(self.exchange, Rounds) and not self.membership.joining:
            self.membership.coordinator.posted_rounds.follow = partial(self._follow, self.exchange) if on else None

    def _follow(self, rounds: Rounds, first: int, step: int, content: int) -> None:
        posted = self.membership.coordinator.posted_rounds
        if step <= rounds.posted_at:
            return
        if not self.holds_trained():
            self._warn_of_swap(rounds.rank)
        elif content == rounds.content():
            self._has_followed = True
            posted.note_found()
            self.call(partial(rounds.follow, first, step))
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
