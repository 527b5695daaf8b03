"""The window between two epochs, in which the module holds one consensus model.

It opens with a validation that ends the epoch. Otherwise it opens before ``on_train_epoch_end`` if a checkpoint builds
the model anyway, and else before the hooks that start the next epoch. It closes after those, or when training ends. A
script without such hooks has no window.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from lightning_gossip.exchange.run import Run
from lightning_gossip.replica.consensus.context import ConsensusContext
from lightning_gossip.trainer.internals import epoch_hooks
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.schedule_free import ScheduleFree

_END = "the hooks that end an epoch"
_START = "the hooks that start an epoch"


class EpochWindow:
    """Opens and closes the window in one rank's ``fit``.

    Args:
        readers: the hooks that the script has on any rank.

    Attributes:
        is_at_epoch_end: returns whether no rank trains a further batch in this epoch.
    """

    def __init__(
        self,
        trainer: pl.Trainer,
        run: Run,
        context: ConsensusContext,
        optimizers: ScheduleFree,
        readers: epoch_hooks.Readers,
    ) -> None:
        self.readers = readers
        self.is_at_epoch_end: Callable[[], bool] = lambda: False
        self._trainer = trainer
        self._run = run
        self._context = context
        self._consensus = context.consensus
        self._optimizers = optimizers

    def take_over(self) -> bool:
        """Return whether the module keeps the model of the validation that has just ended."""
        trainer = self._trainer
        is_in_epoch = trainer.validating and epoch_hooks.is_in_epoch(trainer)
        return any(self.readers) and is_in_epoch and self.is_at_epoch_end()

    def before_end_hooks(self) -> None:
        """Hold the consensus model if the end of this epoch builds it; a collective if the script has such a hook."""
        if not self.readers.at_end:
            return
        # a resumed epoch without a batch was saved after its last one
        has_built = self._run.has_built or not self._run.steps.has_begun
        own = self._consensus.holds, has_built, epoch_hooks.saves_at_end(self._trainer)
        holds, have_built, saves = zip(*self._run.membership.collect(own, _END), strict=True)
        if all(holds):
            self._consensus.swap.make_exact()
            return
        self._context.end()
        if all(have_built) or any(saves):
            if self._optimizers.exists:  # a script's own `eval()` before the checkpoint would be postponed
                self._consensus.note()
                self._optimizers.evaluate()
            self._open(_END)

    def before_start_hooks(self) -> None:
        """Hold the consensus model; a collective."""
        if all(self._run.membership.collect(self._consensus.holds, _START)):
            self._consensus.swap.make_exact()
            return
        self._context.end()
        self._optimizers.postpone()
        self._open(_START)

    def end_training(self) -> None:
        """Average what the last hooks have written as a checkpoint does, for the final model; a collective."""
        if self.readers.at_end and all(self._run.membership.collect(self._consensus.holds, _END)):
            self._context.build_mean().load()
        self.close()

    def close(self) -> None:
        """Give the module its replica back, if it has not got it."""
        self._context.end()

    @contextmanager
    def around_request(self) -> Iterator[None]:
        """Hold the consensus model for ``train_dataloader``, which a resume also calls before ``on_train_start``."""
        was_open = self._consensus.holds
        self.before_start_hooks()
        yield
        if not was_open:
            self.close()

    def _open(self, reason: str) -> None:
        self._context.until_end.callback(self._optimizers.end)
        self._context.begin_between_epochs(reason)
