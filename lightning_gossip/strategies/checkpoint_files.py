"""Name of :mod:`lightning_gossip.checkpoints.files` in version 0.3."""

from lightning_gossip.checkpoints.files import AtomicCheckpointIO

__all__ = ["AtomicCheckpointIO"]
