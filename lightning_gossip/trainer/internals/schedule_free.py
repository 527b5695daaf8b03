"""Schedule-free optimizers (arXiv:2405.15682), whose ``eval()`` and ``train()`` convert the weights in the module.

Both compute with the state of one replica, so they must not run while the module holds the consensus model.
"""

from contextlib import ExitStack
from functools import partial
from typing import Any

from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import after, patch

_MODES = ("train", "eval")


class ScheduleFree:
    """Calls ``eval()`` before a validation, and postpones the script's own calls until the replica is back."""

    def __init__(self, trainer: pl.Trainer, closing: ExitStack) -> None:
        self._trainer = trainer
        self._patches = closing.enter_context(ExitStack())
        self._modes: dict[Any, str] = {}  # the last call for each optimizer
        self._evaluated: set[Any] = set()
        if self.exists:
            after(closing, trainer.strategy, "load_optimizer_state_dict", self._train)

    def _train(self) -> None:
        """Return to the training weights after a resume, because the checkpoint may be from a validation."""
        for optimizer in filter(_has_modes, self._trainer.optimizers):
            optimizer.train()  # type: ignore[attr-defined]

    @property
    def exists(self) -> bool:
        """Whether the Trainer has such an optimizer."""
        return any(map(_has_modes, self._trainer.optimizers))

    def evaluate(self) -> None:
        """Load the weights to evaluate, and :meth:`postpone` the return to the training weights."""
        for optimizer in filter(_has_modes, self._trainer.optimizers):
            optimizer.eval()  # type: ignore[attr-defined]
            self._evaluated.add(optimizer)
            self._modes[optimizer] = "train"
        self.postpone()

    def postpone(self) -> None:
        """Only note the script's calls from now on."""
        for wrapper in self._trainer.strategy._lightning_optimizers:
            if _has_modes(wrapper.optimizer):
                for mode in _MODES:
                    note = partial(self._modes.__setitem__, wrapper.optimizer, mode)
                    patch(self._patches, wrapper.optimizer, mode, note)
                    patch(self._patches, wrapper, mode, note)

    def end(self) -> None:
        """Make the last postponed call of each optimizer, unless :meth:`evaluate` has made it."""
        self._patches.close()
        evaluated, self._evaluated = self._evaluated, set()
        while self._modes:
            optimizer, mode = self._modes.popitem()
            if mode == "train" or optimizer not in evaluated:
                getattr(optimizer, mode)()


def _has_modes(optimizer: object) -> bool:
    return all(callable(getattr(optimizer, mode, None)) for mode in _MODES)
