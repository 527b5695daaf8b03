"""``trainer.should_stop``, if all ranks come to the same batches, though one may be a whole period ahead of another.

Lightning reads the flag at a few *points*: after the hooks that start training or an epoch, after a batch, after a
validation, and after an epoch. A rank that has set it requests a common point
(:mod:`~lightning_gossip.coordination.step_requests`). The flag is False until then, and there it is True on all ranks,
so Lightning itself validates and stops. If all ranks set it at the same point, that is the common one, as under DDP. If
only one does, it is the next point of the furthest rank.
"""

from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals import loaders
from lightning_gossip.trainer.internals.names import pl

# Points have ascending numbers. Within an epoch, 2 * n follows its n-th batch, and 2 * n + 1 the validation after that.
_PER_EPOCH = 2**48
_STOPPED = -1  # promises no further point to a rank that joins and asks again


class ShouldStop:
    """Moves a ``should_stop`` of any rank to a point that none has passed.

    Attributes:
        in_step: whether there are other ranks, which come to the same points. If not, the flag is left as it is.
    """

    def __init__(self, trainer: pl.Trainer, membership: Membership) -> None:
        self.in_step = False
        self._trainer = trainer
        self._membership = membership
        self._batches = trainer.fit_loop.epoch_loop.batch_progress
        self._requests = membership.coordinator.end_requests
        self._passed = self._first_of_epoch = 0
        self._requests.clock = lambda: self._passed

    def follow(self) -> None:
        """Stop too, because a rank that has set the flag waits at a barrier; in step, not before that rank's batch."""
        if not self.in_step:
            self._trainer.should_stop = True
        elif counts.may_stop(self._trainer):
            self._membership.coordinator.request_end()

    def rewind(self) -> None:
        """Forget the points so far, because Lightning's counters were loaded, as after the learning-rate finder."""
        self._passed = 0

    def between_epochs(self, has_begun: bool) -> None:
        """Pass the point before the next epoch, or the one after its first hooks if it ``has_begun``."""
        self._first_of_epoch = _PER_EPOCH * (loaders.epoch_of(self._trainer) + 1)
        self._reach(self._first_of_epoch + has_begun)

    def after_batch(self, is_validated: bool = False) -> None:
        """Pass the point after a batch, or after its validation."""
        self._reach(self._first_of_epoch + 2 * self._batches.current.ready + is_validated)

    def _reach(self, point: int) -> None:
        trainer = self._trainer
        if not self.in_step:
            return
        if trainer.should_stop and counts.may_stop(trainer):
            if self._passed == _STOPPED:
                return
            self._membership.coordinator.request_end()
        self._passed = point
        if self._requests.is_active:
            request = self._membership.due(self._requests)
            trainer.should_stop = request is not None
            if request is not None:
                self._passed = _STOPPED
                self._requests.finish(request)
