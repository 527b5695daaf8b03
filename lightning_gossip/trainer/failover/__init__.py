"""Keeps a training script's output complete when ranks are lost or restarted; used only with ``min_replicas``.

A *successor* is a rank that takes over the duties of rank 0. Ranks learn of a loss at a barrier, all at the same one,
so the modules here act after barriers. :mod:`.install` connects them to a call of the Trainer.

A successor never repeats a script's start hooks: one that opens a file for writing would erase what rank 0 wrote.

Tests: ``tests/trainer/failover/``.
"""
