"""Dynamic load balancing in a ``fit``: faster ranks take more batches. Read ``distribution`` first.

``distribution``, ``decisions`` and ``mode`` extend the classes for equal steps in ``data/`` and ``epochs/``.
``balancer`` connects the DataLoader to the shared queue (:mod:`lightning_gossip.batches`), and ``steps`` keeps
Lightning's counters at the global step. ``eligibility`` decides whether to balance. If the user has not chosen, it asks
``script_analysis``, which reads the training step with ``side_effects/``.
"""
