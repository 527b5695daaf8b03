"""Dynamic load balancing: the queue of an epoch, from which faster ranks take more. Nothing here imports Lightning.

Read ``batch_queue`` first: it has the protocol. ``queue_client`` is one rank's access to the queue, and ``sampler``
connects it to a DataLoader.

Tests: ``tests/batches/``.
"""
