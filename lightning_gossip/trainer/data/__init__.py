"""Which samples a rank gets in a ``fit``. Read ``shards`` first.

``shards`` gives each rank a fixed data shard, or hands the DataLoader to ``load_balancing/``. ``batch_sizes``,
``samplers``, ``evaluation_batches`` and ``derived_settings`` serve ranks with different batch sizes.
``remaining_batches`` lets a rank join in the middle of an epoch.
"""
