"""Lightning strategies: one module for each, based on :class:`~.base.ReplicaStrategy`.

Read :mod:`.base` first: it contains the steps of a run in the order in which Lightning calls them. The
components that it delegates to are in :mod:`lightning_gossip.trainer`.

The strategies inherit from ``DDPStrategy``, because Lightning checks for this type when it compiles models and adds
samplers. The LightningModule is wrapped in DDP only with ``replica_size``, so that its state dict and hooks are
unchanged.

Tests: ``tests/strategies/``, ``tests/scripts/``.
"""
