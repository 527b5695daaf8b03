"""The window between two epochs, in which the module holds one consensus model.

It opens with a validation that ends the epoch, or else before the first of the script's hooks. It closes after the
hooks that start the next epoch, or when training ends. It stays shut without such hooks, or with evaluated replicas.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto

from lightning_gossip.exchange.run import Run
from lightning_gossip.trainer.internals.epoch_hooks import Readers
from lightning_gossip.trainer.internals.schedule_free import ScheduleFree

_END = "the hooks that end an epoch"
_START = "the hooks that start an epoch"


class Phase(Enum):
    """Where a ``fit`` is. After ``FIRST``, the other three follow each other in each epoch."""

    FIRST = auto()  # until the first hooks have started an epoch, if all ranks begin with the same weights
    BATCHES = auto()  # with their validations
    ENDING = auto()  # in the hooks of `on_train_epoch_end`
    BETWEEN = auto()  # until the hooks have started the next epoch


class EpochWindow:
    """Follows the phase of one rank's ``fit``, and opens and closes the window; opening is a collective.

    Attributes:
        readers: the hooks that the script has on any rank, if they are to see the consensus model.
        is_at_epoch_end: returns whether no rank trains a further batch in this epoch.
    """

    optimizers: ScheduleFree  # set with `readers`

    def __init__(self, run: Run) -> None:
        self.phase = Phase.FIRST
        self.readers = Readers()
        self.is_at_epoch_end: Callable[[], bool] = lambda: False
        self._run = run

    def resume(self) -> None:
        """Note that each rank continues from its own replica."""
        self.phase = Phase.BETWEEN

    def take_over(self) -> bool:
        """Return whether the module keeps the model of the validation that has just ended."""
        return any(self.readers) and self.phase is Phase.BATCHES and self.is_at_epoch_end()

    @contextmanager
    def ending_epoch(self) -> Iterator[None]:
        """Return the context of the ``on_train_epoch_end`` hooks."""
        if self.readers.at_end:
            self._open(_END)
        self.phase = Phase.ENDING
        try:
            yield
        finally:
            self.phase = Phase.BETWEEN

    @contextmanager
    def requesting_loaders(self) -> Iterator[None]:
        """Return the context of ``train_dataloader``, which a resume also calls before ``on_train_start``."""
        was_open = self._holds
        if self.readers.in_reload:
            self._open_for_start()
        yield
        if not was_open:
            self.close()

    def before_start_hooks(self) -> None:
        """Prepare for the ``on_train_epoch_start`` hooks. :meth:`close` follows them."""
        if self.readers.at_start:
            self._open_for_start()

    def close(self) -> None:
        """Give the module its replica back, if it has not got it."""
        if self._run.context is not None:
            self._run.context.end()

    def begin_batches(self) -> None:
        """Note that an epoch has started, or is continued."""
        self.phase = Phase.BATCHES

    def end_training(self) -> None:
        """Average what the last hooks have written as a checkpoint does, for the final model."""
        context = self._run.context
        if context is not None and self.readers.at_end and all(self._run.membership.collect(self._holds, _END)):
            context.build_mean().load()
        self.close()

    @property
    def _holds(self) -> bool:
        return self._run.context is not None and self._run.context.consensus.holds

    def _open_for_start(self) -> None:
        if self.phase is not Phase.FIRST and not self._run.membership.joining:
            self._open(_START)

    def _open(self, reason: str) -> None:
        if (context := self._run.context) is None:
            return
        if all(self._run.membership.collect(self._holds, reason)):
            context.consensus.swap.make_exact()
            return
        context.end()
        if reason == _START:
            self.optimizers.postpone()
        elif self.optimizers.exists:  # a script's own `eval()` before the checkpoint would be postponed
            context.consensus.note()
            self.optimizers.evaluate()
        context.until_end.callback(self.optimizers.end)
        context.begin_between_epochs(reason)
