"""Dynamic load balancing in a ``fit``: faster ranks take more batches. Read ``distribution`` first.

``distribution``, ``decisions`` and ``mode`` extend the classes for equal steps in ``data/`` and ``epochs/``.
``balancer`` connects the DataLoader to the shared queue (:mod:`lightning_gossip.batches`), and ``steps`` keeps
Lightning's counters at the global step. ``eligibility`` checks that any rank can load any batch. ``monitored`` finds
the logged values that a script reads after each step.

Tests: ``tests/trainer/load_balancing/``.
"""
