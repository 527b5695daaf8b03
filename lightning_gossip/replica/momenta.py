"""The momentum with which optimizers update each parameter."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer


def momenta_of(optimizers: Iterable[Optimizer]) -> dict[int, float]:
    """Return the current momentum or β₁ of each optimized tensor, by its id."""
    momenta: dict[int, float] = {}
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            momenta |= dict.fromkeys(map(id, group["params"]), _momentum_of(group))
    return momenta


def _momentum_of(group: Mapping[str, Any]) -> float:
    betas = group.get("betas")
    momentum = betas[0] if isinstance(betas, Sequence) and betas else group.get("momentum")
    if isinstance(momentum, Tensor):
        return float(momentum.max())
    return momentum if isinstance(momentum, float) else 0.0
