"""Name of :mod:`lightning_gossip.integration.options` in version 0.3."""

from lightning_gossip.integration.options import CommonOptions

__all__ = ["CommonOptions"]
