"""Name of :mod:`lightning_gossip.integration.run_strategy` in version 0.3, to which pickled strategies refer."""

from lightning_gossip.integration.run_strategy import Outcome

__all__ = ["Outcome"]
