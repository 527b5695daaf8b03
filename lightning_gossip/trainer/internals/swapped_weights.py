"""Averaged copies of a module that callbacks keep, and swap into it for a validation.

If an exception interrupts the validation, Lightning skips the hooks that would swap them back. Calling those hooks here
would log and act on partial results.
"""

from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from lightning_gossip.replica.tensors import elements
from lightning_gossip.trainer.internals.counters import callbacks_of
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import after, before


class SwappedWeights:
    """Undoes the swap of Lightning's ``WeightAveraging``, and detects those of other code; creating it installs it."""

    def __init__(self, trainer: pl.Trainer, closing: ExitStack) -> None:
        self._module = trainer.lightning_module
        self._loop = trainer.fit_loop.epoch_loop.val_loop
        self._swapped: list[pl.callbacks.WeightAveraging] = []
        self._sums: list[Tensor] | None = None  # of the weights before the current validation
        for callback in callbacks_of(trainer, pl.callbacks.WeightAveraging):
            after(closing, callback, "_swap_models", partial(self._note_swap, callback))
        before(closing, self._loop, "_on_evaluation_model_eval", self._begin_validation)

    def swap_back(self) -> None:
        """Give each ``WeightAveraging`` callback its average back."""
        for callback in self._swapped[::-1]:
            callback._swap_models(self._module)

    def leave_eval_mode(self) -> None:
        """Restore the modes of the layers, because LoRA layers may have merged their weights in ``eval()``."""
        if self._sums is not None:
            self._loop._on_evaluation_model_train()

    def are_restored(self) -> bool:
        """Whether the module has the weights that it had before the interrupted validation, if there is one."""
        return self._sums is None or all(map(torch.equal, self._sums, self._sum_weights(), strict=False))

    def _note_swap(self, callback: pl.callbacks.WeightAveraging) -> None:
        if callback in self._swapped:
            self._swapped.remove(callback)
        else:
            self._swapped.append(callback)

    def _begin_validation(self) -> None:
        self._sums = None if self._module.trainer.sanity_checking else self._sum_weights()

    def end_validation(self) -> None:
        """Forget the checksums, because the validation has completed."""
        self._sums = None

    def _sum_weights(self) -> list[Tensor]:
        """Return a checksum of each trained tensor. They stay on the device, so that nothing waits for them."""
        trained = (elements(parameter) for parameter in self._module.parameters() if parameter.requires_grad)
        return [data.sum() for data in trained if data is not None and data.dtype.itemsize > 1]


def averaged_copies(module: pl.LightningModule) -> list[nn.Module]:
    """Return the copies of ``module`` in attributes of callbacks, as ``WeightAveraging`` and SWA have them."""
    trainer: Any = module.trainer
    values = (value for callback in trainer.callbacks for value in vars(callback).values())
    unwrapped = (value.module if isinstance(value, AveragedModel) else value for value in values)
    return [value for value in unwrapped if type(value) is type(module) and value is not module]
