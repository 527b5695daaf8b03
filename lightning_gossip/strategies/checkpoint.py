"""Old name of :mod:`lightning_gossip.checkpoints.files`, as in version 0.2."""

from lightning_gossip.checkpoints.files import AtomicCheckpointIO

__all__ = ["AtomicCheckpointIO"]
