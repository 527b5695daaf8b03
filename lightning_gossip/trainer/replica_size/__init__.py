"""Replicas that several ranks train together, with DDP or FSDP2; :mod:`.layout` connects them to a strategy.

Tests: ``tests/trainer/replica_size/``.
"""
