"""Finds the moving averages of a module that callbacks keep, so that they can be healed with the module."""

from __future__ import annotations

from typing import Any

from torch import nn
from torch.optim.swa_utils import AveragedModel

from lightning_gossip.trainer.internals.names import pl


def averaged_copies(module: pl.LightningModule) -> list[nn.Module]:
    """Return the copies of ``module`` in attributes of callbacks, as ``WeightAveraging`` and SWA have them."""
    trainer: Any = module.trainer
    values = (value for callback in trainer.callbacks for value in vars(callback).values())
    unwrapped = (value.module if isinstance(value, AveragedModel) else value for value in values)
    return [value for value in unwrapped if type(value) is type(module) and value is not module]
