"""What a Trainer saves, and how it resumes. Read :mod:`lightning_gossip.checkpointing` first, then ``saving``.

Tests: ``tests/trainer/checkpoints/``.
"""
