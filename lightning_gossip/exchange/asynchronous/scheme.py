"""The scheme of gossip with ``asynchronous=True``."""

from lightning_gossip.exchange.asynchronous.exchange import AsynchronousExchange
from lightning_gossip.exchange.gossip.scheme import PairwiseGossip
from lightning_gossip.exchange.interface import Replica
from lightning_gossip.membership.fixed import Membership


class AsynchronousGossip(PairwiseGossip):
    """Gossip in which a rank asks a partner for an exchange, and trains on until it has an answer."""

    synchronous = False

    def orthogonalize_timing(self) -> None:
        """Return None, because ``orthogonalize`` needs to know the step of the next exchange."""

    def check_backend(self, backend: str | None) -> None:
        """Raise ``ValueError`` for NCCL."""
        if backend == "nccl":
            raise ValueError(
                "`asynchronous=True` needs gloo, because over NCCL all ranks must start an exchange at the same step."
                " Set `process_group_backend='gloo'`."
            )

    def _unstable(self, world_size: int) -> str:
        return ""  # pairs are always stable

    def make_exchange(self, replica: Replica, membership: Membership) -> AsynchronousExchange:
        """Create the exchange of one replica for one run."""
        arguments = self._exchange_arguments(replica, membership)
        return AsynchronousExchange(coordinator=membership.coordinator, store=membership.place.connect(), **arguments)
