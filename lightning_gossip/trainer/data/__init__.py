"""Which samples a rank gets in a ``fit``. Read ``shards`` first: a default run needs nothing else.

``remaining_batches`` extends it for ranks that fail or join, and ``load_balancing/`` for ranks of different speeds.
``batch_sizes``, ``samplers``, ``evaluation_batches`` and ``derived_settings`` serve ranks with different batch sizes.

Tests: ``tests/trainer/data/``.
"""
