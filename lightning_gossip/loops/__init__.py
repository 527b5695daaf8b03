"""Replicas in custom training loops, without Lightning's Trainer: one class for each scheme. Read ``replicas`` first.

``replicas`` has the common base of the classes in ``gossip`` and ``rounds``. ``saving`` writes their checkpoints, and
``load_balancing`` distributes their batches. ``features`` selects the options, such as ``elastic_ranks``.

Tests: ``tests/loops/``.
"""
