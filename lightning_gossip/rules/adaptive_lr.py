"""The factor on the learning rate of adaptive optimizers (``adaptive_lr_scale``).

Adam divides a gradient by its root mean square, which is mostly noise. Under DDP, the mean gradient of n ranks has 1/√n
of one rank's noise, so the same signal makes a step that is √n times as long (Malladi et al. 2022, arXiv:2205.10287).
The average of n replicas does not give that back, so each replica's step is multiplied by √n. So is ``eps``, which
stands beside that noise. The first gradients of a run are mostly signal, so the factor rises from 1.
"""

import math
from typing import Any, Literal

from torch.optim import Optimizer

from lightning_gossip.arguments import check_number
from lightning_gossip.rules.optimizer_kinds import (
    Group,
    Kind,
    class_names,
    decouples,
    has_fixed_constants,
    has_rate,
    kind_of,
)

Scale = float | Literal["auto"]
Powers = dict[str, int]
"""By entry of a parameter group, the power of the factor by which it is multiplied."""

RISE = 100
"""The steps over which the default factor rises from 1."""

_EPS_UNDER_ROOT = {"RMSpropTF", "AdaBelief", "Adafactor", "AdafactorBigVision"}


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


def risen(scale: float, step: int, rise: int) -> float:
    """Return the factor of a step, counted from 1, on the way from 1 to ``scale`` in ``rise`` steps."""
    return scale if step > rise else 1 + (scale - 1) * max(0, step - 1) / rise


def may_rise(optimizer: Optimizer) -> bool:
    """Whether an optimizer's default factor rises. Adadelta's steps grow from zero by themselves."""
    return not has_fixed_constants(optimizer) and "Adadelta" not in class_names(optimizer)


def default_powers(optimizer: Optimizer, group: Group) -> Powers:
    """Return what makes a group's steps those of DDP on a noisy gradient; nothing unless it normalizes them."""
    if kind_of(optimizer, group) is not Kind.NORMALIZED:
        return {}
    names = class_names(optimizer)
    if "Adadelta" in names:  # its steps grow with the root of its `eps`
        return {"eps": 2}
    powers = given_powers(optimizer, group)
    if isinstance(group.get("eps"), int | float):
        powers["eps"] = 1 if names.isdisjoint(_EPS_UNDER_ROOT) else 2
    return powers


def given_powers(optimizer: Optimizer, group: Group) -> Powers:
    """Return what multiplies the steps of any group with a rate, and keeps the strength of a decoupled weight decay."""
    if not has_rate(group):
        return {}
    powers = {"lr": 1}
    if group.get("weight_decay") is not None and decouples(optimizer, group):
        is_squared = bool(group.get("corrected_weight_decay"))  # timm's options for the rate's power in the decay
        is_absolute = bool(group.get("unscaled_wd") or group.get("fixed_decay"))
        powers["weight_decay"] = is_absolute - is_squared - 1
    return powers


def scaled_settings(group: Group, scale: float, powers: Powers) -> dict[str, Any]:
    """Return the entries of a parameter group that the factor changes."""
    return {
        key: group[key] * scale**power if power > 0 else group[key] / scale**-power for key, power in powers.items()
    }
