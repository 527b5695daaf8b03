"""Lightning strategies: one module for each, based on :class:`~.base.ReplicaStrategy` and its parts.

Read :mod:`.base` first: it contains the steps of a run in the order in which Lightning calls them. Its parts
are in :mod:`lightning_gossip.trainer`.

They inherit from ``DDPStrategy``, because Lightning checks for this type when it compiles models and places samplers.
The module is wrapped in DDP only with ``replica_size``, so that its state dict and hooks stay as they are.
"""
