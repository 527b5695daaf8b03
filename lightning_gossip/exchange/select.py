"""The choice between the two algorithms that the gossip strategies and ``Gossip`` offer."""

from lightning_gossip.exchange.gossip.scheme import PairwiseGossip


def gossip_scheme(asynchronous: bool) -> type[PairwiseGossip]:
    """Return the class of the scheme, and import only its algorithm."""
    if not asynchronous:
        return PairwiseGossip
    from lightning_gossip.exchange.asynchronous.scheme import AsynchronousGossip

    return AsynchronousGossip
