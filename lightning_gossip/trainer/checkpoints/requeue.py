"""SLURM's signal before a job ends: all ranks save a checkpoint after the same step, and rank 0 requeues the job."""

from contextlib import ExitStack

from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.internals import hooks
from lightning_gossip.trainer.internals.names import pl

REQUEUE = "a checkpoint before SLURM's job is requeued"


class Requeue:
    """Handles SLURM's signal on one rank, in one call of the Trainer."""

    def __init__(self, trainer: pl.Trainer, membership: Membership, closing: ExitStack) -> None:
        self._trainer = trainer
        self._membership = membership
        self._has_saved = self._is_requeued = False
        membership.actions.register(REQUEUE, self._save)
        hooks.handle_requeue_signal(trainer, closing, self._receive_signal)

    def check(self) -> None:
        """Requeue the job during an evaluation, which has nothing to save."""
        if self._membership.actions.called == REQUEUE and not hooks.is_fitting(self._trainer):
            self._requeue()

    def _receive_signal(self) -> None:
        if not (self._has_saved or self._is_requeued):
            self._membership.actions.note(REQUEUE)

    def _save(self) -> None:
        self._membership.barrier(REQUEUE)
        self._has_saved = True  # before the request is finished: a signal may arrive at any time
        self._membership.actions.finish(REQUEUE)
        hooks.save_for_requeue(self._trainer)
        self._requeue()

    def _requeue(self) -> None:
        if self._trainer.is_global_zero and not self._is_requeued:
            hooks.requeue_slurm_job()
        self._is_requeued = True
