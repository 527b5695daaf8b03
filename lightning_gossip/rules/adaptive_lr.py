"""The factor on the learning rate of adaptive optimizers (``adaptive_lr_scale``).

Adam divides a gradient by its root mean square, which is mostly noise. Under DDP, the mean gradient of n ranks has 1/√n
of one rank's noise, so the same signal makes a step that is √n times as long (Malladi et al. 2022, arXiv:2205.10287).
The average of n replicas does not give that back, so each replica's step is multiplied by √n.
"""

import math
from collections.abc import Mapping
from typing import Any, Literal

from torch.optim import Optimizer

from lightning_gossip.arguments import check_number

Scale = float | Literal["auto"]

_DECOUPLE_ON_REQUEST = {
    "torch.optim.adam.Adam",  # and its subclass AdamW
    "torch.optim.adamax.Adamax",
    "torch.optim.nadam.NAdam",
    "torch.optim.radam.RAdam",
    "torch.optim.sparse_adam.SparseAdam",
    "torch.optim.rmsprop.RMSprop",
    "torch.optim.adagrad.Adagrad",
}
"""Adaptive optimizers whose weight decay is part of the gradient, unless a group has ``decoupled_weight_decay``."""

_ALWAYS_DECOUPLE = {
    "torch.optim.Adafactor",
    "transformers.optimization.Adafactor",
    *(
        f"bitsandbytes.optim.{name.lower()}.{paged}{name}{bits}"
        for name in ("Adam", "AdamW")
        for paged in ("", "Paged")
        for bits in ("", "8bit", "32bit")
    ),
}
"""Adaptive optimizers that multiply the weights by 1 − lr · weight_decay."""


def check_scale(value: Scale) -> None:
    """Raise ``ValueError`` if ``value`` is neither ``"auto"`` nor a factor."""
    if value != "auto":
        try:
            check_number("adaptive_lr_scale", value, low=0, open_low=True)
        except ValueError:
            raise ValueError(f"`adaptive_lr_scale` must be 'auto' or a number above 0, got {value!r}") from None


def default_scale(replicas: int, amplification: float) -> float:
    """Return what is left of √n if the exchange already amplifies the replicas' mean update."""
    return max(1.0, math.sqrt(replicas) / max(1.0, amplification))


def is_adaptive(optimizer: Optimizer) -> bool:
    """Whether an optimizer is known to divide its step by the gradient's size, and has a learning rate."""
    is_listed = not _class_names(optimizer).isdisjoint(_DECOUPLE_ON_REQUEST | _ALWAYS_DECOUPLE)
    return is_listed and all(group.get("lr") is not None for group in optimizer.param_groups)


def always_decouples(optimizer: Optimizer) -> bool:
    """Whether an adaptive optimizer's weight decay is decoupled, although its groups do not say so."""
    return not _class_names(optimizer).isdisjoint(_ALWAYS_DECOUPLE)


def scaled_settings(group: Mapping[str, Any], scale: float, decouples: bool) -> dict[str, Any]:
    """Return the entries of a parameter group that scale its step, and keep the strength of its weight decay."""
    settings = {"lr": group["lr"] * scale}
    if decouples or group.get("decoupled_weight_decay"):
        settings["weight_decay"] = group["weight_decay"] / scale
    return settings


def _class_names(optimizer: Optimizer) -> set[str]:
    return {f"{kind.__module__}.{kind.__qualname__}" for kind in type(optimizer).__mro__}
