"""The start of a custom loop that needs all of its ranks."""

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

from torch import nn
from torch.distributed import ProcessGroup

from lightning_gossip.coordination.collectives import over
from lightning_gossip.exchange.run import Run
from lightning_gossip.host.forwarding import Stage, wait_for_ranks
from lightning_gossip.membership.fixed import FrontEnd, Membership, Place

State = Callable[[], dict[str, Any]]


class FixedRanks:
    """The stages of a loop's start, in order. Only the first has work to do without ``min_replicas``."""

    def join(self, place: Place, timeout: timedelta, front_end: FrontEnd, group: ProcessGroup | None) -> Membership:
        """Return the membership of this process."""
        wait_for_ranks(Stage.TRAINING, place.world_size)
        return Membership(place, timeout, front_end, partial(over, group))

    def wait_for_start(self) -> None:
        """Wait for the ranks with which the run begins."""

    def fetch_state(self, run: Run, module: nn.Module) -> dict[str, Any] | None:
        """Return the state of a live rank if this process replaces a lost one, else None."""

    def offer_state(self, run: Run, state: State, is_ready: Callable[[], bool]) -> None:
        """Let restarted ranks fetch ``state`` whenever this one ``is_ready``."""

    def check_state(self, state: State) -> None:
        """Raise ``ValueError`` before the first step if the script's ``state`` could not be sent to such a rank."""
