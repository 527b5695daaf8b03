"""The start of a custom loop with ``min_replicas``."""

from datetime import timedelta
from typing import Any

from torch import nn
from torch.distributed import ProcessGroup

from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.exchange import joining
from lightning_gossip.exchange.run import Run
from lightning_gossip.loops.fixed_ranks import FixedRanks, State
from lightning_gossip.membership.elastic import ElasticMembership, wait_for_nodes
from lightning_gossip.membership.fixed import FrontEnd, Membership, Place
from lightning_gossip.membership.process_groups import OwnGroup
from lightning_gossip.membership.state_transfer import check_travels


class ElasticRanks(FixedRanks):
    """Starts a loop that continues without lost ranks, or joins one that is running."""

    def __init__(self, min_replicas: int, lost_after: timedelta, replica_size: int) -> None:
        self._tolerance = FaultTolerance(min_replicas, lost_after, replica_size=replica_size)

    def join(self, place: Place, timeout: timedelta, front_end: FrontEnd, group: ProcessGroup | None) -> Membership:
        """Claim this process's rank. The members create process groups of their own, and do not use ``group``."""
        wait_for_nodes(place, self._tolerance)
        self._membership = ElasticMembership(place, self._tolerance, timeout, front_end, OwnGroup(place.rank))
        return self._membership

    def wait_for_start(self) -> None:
        """Wait for the other ranks until the timeout, unless they train already."""
        if not self._membership.joining:
            self._membership.wait_for_start(self._membership.timeout.total_seconds())

    def fetch_state(self, run: Run, module: nn.Module) -> dict[str, Any] | None:
        """Ask a donor for its state, if the other ranks train already."""
        if not self._membership.joining:
            return None
        return joining.fetch_state(run, module, self._membership.identity_of_members(), RuntimeError)

    offer_state = staticmethod(joining.offer_state)

    def check_state(self, state: State) -> None:
        """Serialize and load the state once."""
        check_travels("state", state())
