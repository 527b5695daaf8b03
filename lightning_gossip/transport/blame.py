"""The error of a rank whose transfer has failed: the cause that another rank reported, or the loss of its partner."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from typing import NoReturn

from lightning_gossip.membership.coordinator import Coordinator
from lightning_gossip.membership.stop import RunStopped
from lightning_gossip.transport.header import LayoutMismatch
from lightning_gossip.transport.interface import PartnerLost
from lightning_gossip.transport.link import reason_of


@dataclass(frozen=True, slots=True)
class Blame:
    """Names the rank at fault in the transfers of one step.

    Attributes:
        coordinator: of this rank.
        step: of the transfers.
        text: text of the error, with places for the partner and the step.
    """

    coordinator: Coordinator
    step: int
    text: str = "lost its partner rank {} at step {}"

    def lost(self, partner: int, why: str) -> PartnerLost:
        """Return the error for the loss of ``partner``."""
        return PartnerLost(f"rank {self.coordinator.rank} {self.text.format(partner, self.step)}: {why}", partner)

    def silence(self) -> TimeoutError:
        """Return the failure of a partner that has not answered within the timeout."""
        return TimeoutError(f"it stayed silent for {self.coordinator.timeout.total_seconds():g} s")

    def explain(self, partner: int, error: BaseException) -> NoReturn:
        """Raise the cause that a rank reported when it stopped, or else the loss of ``partner``."""
        if not isinstance(error, LayoutMismatch):  # then both ranks are alive and report the mismatch
            self.coordinator.check_cause(partner)
        raise self.lost(partner, reason_of(error)) from error

    def explain_stop(self, stopped: RunStopped, partners: Container[int]) -> NoReturn:
        """Raise ``stopped``, as the loss of a partner if the run has stopped for one of ``partners``."""
        if stopped.stop.lost in partners:
            raise self.lost(stopped.stop.lost, stopped.stop.cause) from stopped
        raise stopped
