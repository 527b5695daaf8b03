"""Batches on demand: the queue of an epoch, from which faster ranks take more. Nothing here imports Lightning."""
