"""With ``min_replicas``: reconnects gossip partners whose link has broken while both are alive.

The two ends may notice a break in different steps, so they cannot agree by themselves on the step of a new link. All
ranks therefore meet at a barrier, after which every skipped link is new.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping

from lightning_gossip.coordination.heartbeat import HEARTBEAT
from lightning_gossip.exchange.stats import Misses
from lightning_gossip.membership.fixed import Membership

RECONNECT = "new connections between gossip partners"
"""The reason of the barrier, and of the requested action."""


def reconnect(membership: Membership) -> None:
    """Take part in :data:`RECONNECT`."""
    membership.barrier(RECONNECT)
    membership.actions.finish(RECONNECT)


class BrokenLinks:
    """Requests new links for one rank, and warns if that does not help."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._misses = Misses(membership.place.rank)
        self._heartbeats: dict[int, int] = {}  # of each partner, when its link broke

    def after_exchange(self, reached: Iterable[int], broken: Mapping[int, str]) -> None:
        """Note the partners that an exchange has ``reached``, and why the links to others are ``broken``."""
        for partner in reached:
            self._misses.clear(partner)
            self._heartbeats.pop(partner, None)
        coordinator, actions = self._membership.coordinator, self._membership.actions
        for partner in filter(self._is_alive, broken):
            misses = self._misses.add(partner, broken[partner])
            if misses.bit_count() == 1 and not actions.called:  # ever more rarely, since all ranks pause
                actions.request(RECONNECT)
                coordinator.poll(lambda: actions.called, time.monotonic() + HEARTBEAT)  # else fast steps would pass

    def _is_alive(self, partner: int) -> bool:
        """Whether it has sent a heartbeat since the break. A barrier would wait for a dead one until ``lost_after``."""
        coordinator, deadline = self._membership.coordinator, 0.0
        if partner not in self._heartbeats:
            self._heartbeats[partner] = coordinator.heartbeats_of(partner)
            deadline = time.monotonic() + 1.2 * HEARTBEAT
        before = self._heartbeats[partner]

        def verdict() -> bool | None:
            return partner in coordinator.members and (coordinator.heartbeats_of(partner) > before or None)

        return bool(coordinator.poll(verdict, deadline, 0.05))
