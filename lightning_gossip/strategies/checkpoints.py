"""Name of :mod:`lightning_gossip.checkpoints.saving` in version 0.3, to which pickled strategies refer."""

from lightning_gossip.checkpoints.saving import Checkpoints

__all__ = ["Checkpoints"]
