"""With ``min_replicas``: reconnects gossip partners whose link has broken while both are alive.

The two ends may notice a break in different steps, so they cannot agree by themselves on the step of a new link. All
ranks therefore meet at a barrier, after which they replace every link that has failed.

A link also fails if the partner is busy for longer than ``timeout``, or waits that long for a third rank. The barrier
would wait for a busy rank, and for a dead one until ``lost_after``. So it is requested only when all ranks have passed
the step of the failure. Until then, the two ends skip each other.
"""

import time
from collections.abc import Iterable, Mapping
from functools import partial

from lightning_gossip.coordination.heartbeat import HEARTBEAT
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.exchange.interface import Exchange
from lightning_gossip.exchange.stats import Misses
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.transport.interface import LinkFailure

RECONNECT = "new connections between gossip partners"
"""The name of the action that resets broken links, and of its barrier."""


def reconnect_partners(exchange: Exchange, membership: Membership) -> None:
    """Register the action that resets broken links. Under synchronous gossip, this rank may also request it."""
    membership.actions.register(RECONNECT, partial(reconnect, membership))
    if isinstance(exchange, PairwiseExchange):
        exchange.after_exchange = BrokenLinks(membership).after_exchange


def reconnect(membership: Membership) -> None:
    """Meet all ranks at a barrier, after which the exchange replaces the links that have failed."""
    membership.barrier(RECONNECT)
    membership.actions.finish(RECONNECT)


class BrokenLinks:
    """Requests a reset of the links when one of this rank's links breaks, and warns if a partner stays unreachable."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._misses = Misses(membership.place.rank)
        self._next_look = 0.0

    def after_exchange(self, reached: Iterable[int], broken: Mapping[int, LinkFailure]) -> None:
        """Note the partners that an exchange has ``reached``, and those whose links are ``broken``."""
        for partner in reached:
            self._misses.clear(partner)
        coordinator, actions = self._membership.coordinator, self._membership.actions
        for partner, failure in broken.items():
            if coordinator.step == failure.step:  # a new failure; this rank has yet to pass its step
                self._misses.add(partner, failure.cause)
            elif not actions.called and self._all_have_passed(failure) and partner in coordinator.members:
                misses = self._misses.add(partner, failure.cause)
                if misses.bit_count() == 1:  # exponential backoff, because a reconnection pauses all ranks
                    actions.request(RECONNECT)
                    coordinator.poll(lambda: actions.called, time.monotonic() + HEARTBEAT)  # else fast steps would pass

    def _all_have_passed(self, failure: LinkFailure) -> bool:
        """Return whether all ranks have passed the step of ``failure``.

        A connection reset is noticed at once, so this waits briefly for the others to publish their steps. A failure by
        timeout has waited long enough.
        """
        if time.monotonic() < self._next_look:
            return False
        coordinator, deadline = self._membership.coordinator, failure.posted_at + 3 * HEARTBEAT
        if coordinator.poll(lambda: coordinator.have_passed(failure.step) or None, deadline, 0.05):
            return True
        self._next_look = time.monotonic() + HEARTBEAT  # else every skipped exchange would wait for the store
        return False
