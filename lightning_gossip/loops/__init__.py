"""Replicas in custom training loops, without Lightning's Trainer: one class for each scheme. Read ``replicas`` first.

``replicas`` has the common base of the classes in ``gossip`` and ``rounds``. ``saving`` writes their checkpoints, and
``batches`` distributes their batches, by ``load_balancing`` or by ``batch_sizes``. ``features`` selects the options,
such as ``elastic_ranks``.

Tests: ``tests/loops/``.
"""
