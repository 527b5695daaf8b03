"""Schedule-free optimizers (arXiv:2405.15682), whose ``eval()`` and ``train()`` convert the weights in the module.

Both compute with the state of one replica, so they must not run while the module holds the consensus model.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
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
        if any(map(_has_modes, trainer.optimizers)):
            after(closing, trainer.strategy, "load_optimizer_state_dict", self._train)

    def _train(self) -> None:
        """Return to the training weights after a resume, because the checkpoint may be from a validation."""
        for optimizer in filter(_has_modes, self._trainer.optimizers):
            optimizer.train()  # type: ignore[attr-defined]

    def begin_validation(self) -> None:
        """Load the weights to evaluate."""
        for optimizer in filter(_has_modes, self._trainer.optimizers):
            optimizer.eval()  # type: ignore[attr-defined]
            self._modes[optimizer] = "train"
        _note_calls(self._trainer, self._patches, self._modes)

    def end_validation(self) -> None:
        """Return to the training weights, unless the script's last call was ``eval()``."""
        self._patches.close()
        while self._modes:
            optimizer, mode = self._modes.popitem()
            if mode == "train":
                optimizer.train()


@contextmanager
def postponing_modes(trainer: pl.Trainer) -> Iterator[None]:
    """Postpone the script's calls in this context, and make the last one for each optimizer after it."""
    modes: dict[Any, str] = {}
    with ExitStack() as patches:
        _note_calls(trainer, patches, modes)
        yield
    for optimizer, mode in modes.items():
        getattr(optimizer, mode)()


def _note_calls(trainer: pl.Trainer, patches: ExitStack, modes: dict[Any, str]) -> None:
    for wrapper in trainer.strategy._lightning_optimizers:
        if _has_modes(wrapper.optimizer):
            for mode in _MODES:
                note = partial(modes.__setitem__, wrapper.optimizer, mode)
                patch(patches, wrapper.optimizer, mode, note)
                patch(patches, wrapper, mode, note)


def _has_modes(optimizer: object) -> bool:
    return all(callable(getattr(optimizer, mode, None)) for mode in _MODES)
