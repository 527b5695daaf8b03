"""Keeps a rank that has run out of data in the rounds of LocalSGD and DiLoCo with a fixed period.

Such a rank waits at a barrier, and posts the others' rounds from there. The result is as if it took their steps with a
learning rate of 0: its first round carries its remaining progress, and later ones a pseudo-gradient of zero. Leaving it
out instead would make its global parameters and momentum differ from those of the others.
"""

import logging
from collections.abc import Callable
from functools import partial

from lightning_gossip.coordination.barrier import Barrier
from lightning_gossip.exchange.interface import Exchange, Replica
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.exchange.shared_replica import SharedReplica
from lightning_gossip.membership.fixed import Membership

log = logging.getLogger(__name__)


class RoundFollower:
    """Takes part in rounds while this rank waits at a barrier.

    All ranks skip those rounds instead if the barrier is within a step, or if the script has swapped other weights in.

    Args:
        shared: the ranks that train this replica under DDP; None if there are no others.
        may_move: returns whether a barrier may change the parameters now.
        call: calls a method of the exchange that may change them between two steps.
    """

    def __init__(
        self,
        exchange: Exchange,
        replica: Replica,
        membership: Membership,
        shared: SharedReplica | None,
        may_move: Callable[[], bool],
        call: Callable[[Callable[[], None]], None],
    ) -> None:
        self._exchange = exchange
        self._membership = membership
        self._may_move = may_move
        self._call = call
        self._shared = shared
        self._writes = replica.writes
        self._may_swap = replica.may_swap and isinstance(exchange, Rounds) and membership.place.world_size > 1
        self._writes.is_on |= self._may_swap
        self._paused_at = 0
        self._has_followed = self._has_warned = False

    def _has_trained_weights(self) -> bool:
        return not self._may_swap or self._writes.has_trained_weights()

    def pause(self) -> None:
        """Complete the transfers in flight, and follow the others' rounds from now on."""
        self._exchange.pause()
        if not self._has_followed:  # else a barrier interrupts a wait in which rounds have advanced the step
            self._paused_at = self._exchange.step
        self._set_following(self._may_move())

    def resume(self, barrier: Barrier) -> None:
        """Continue at the step of the rank that has trained the longest."""
        lags = barrier.clock > self._paused_at and self._may_move() and not self._membership.joining
        self._exchange.resume(barrier)
        if lags:
            lags = self._has_trained_weights()
            lags = lags if self._shared is None else self._shared.decide(lags)
        if isinstance(self._exchange, Rounds) and (lags or self._has_followed):
            self._call(self._exchange.apply_due)
        if lags and self._shared is not None:
            self._shared.copy_first()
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
        if not self._has_trained_weights():
            self._warn_of_swap(rounds.rank)
        elif content == rounds.content():
            self._has_followed = True
            posted.note_found()
            self._call(partial(rounds.follow, first, step))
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
