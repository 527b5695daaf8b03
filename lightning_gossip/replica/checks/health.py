"""Finds NaN and infinite values in a module, without collectives and without copying its tensors.

``Tensor.isfinite`` allocates more than the size of its input, which may fail right after an out-of-memory error.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from lightning_gossip.replica.comparison import STATISTICS, averaged_buffers, shared_buffers, shared_parameters
from lightning_gossip.replica.tensors import elements, has_mean
from lightning_gossip.rules.mixing import CHUNK

Kind = Literal["parameters", "statistics", "buffers"]
"""Statistics are the buffers that the consensus model averages."""

Damage = dict[Kind, list[str]]
"""The names of the damaged tensors, for each kind that has some."""


class HealthCheck:
    """Finds the tensors that show that a module has diverged.

    Trainable parameters and statistics must be finite. Other tensors only must not contain NaN, because masks and
    running extremes hold infinities on purpose. Values that a tensor has from the start are intended too, except for
    NaN in trainable parameters and BatchNorm's statistics, which may come from a damaged checkpoint.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        tensors: dict[str, Tensor] = {**shared_parameters(module), **shared_buffers(module)}
        nonfinite = {name: tensors[name] for name in nonfinite_among(tensors)}
        with_nan = nonfinite_among(nonfinite, may_be_infinite=nonfinite)
        self._infinite = nonfinite.keys() - with_nan
        self._exempt = {name for name in with_nan if not tensors[name].requires_grad} - _norm_statistics(module)

    def damage(self) -> Damage:
        """Return the tensors of the module that are damaged now."""
        kinds = tensors_by_kind(self._module)
        names = self.among(kinds["parameters"] | kinds["statistics"] | kinds["buffers"])
        by_kind = {kind: [name for name in names if name in tensors] for kind, tensors in kinds.items()}
        return {kind: found for kind, found in by_kind.items() if found}

    def among(self, values: Mapping[str, Tensor]) -> list[str]:
        """Return the names of the ``values`` that would be damage in the module's tensors of the same names."""
        if not values:
            return []
        trainable = {name for name, p in self._module.named_parameters() if p.requires_grad}
        finite = (trainable | averaged_buffers(self._module)) - self._infinite
        checked = {name: value for name, value in values.items() if name not in self._exempt}
        return nonfinite_among(checked, may_be_infinite=checked.keys() - finite)

    def exempt(self, names: Collection[str]) -> None:
        """Stop checking the tensors of these names."""
        self._exempt.update(names)


def certainly_broken(module: nn.Module, damage: Damage) -> list[str]:
    """Return the damaged parameters and BatchNorm statistics. In other buffers, NaN may mark a missing value."""
    return [*damage.get("parameters", ()), *sorted(_norm_statistics(module).intersection(damage.get("statistics", ())))]


def _norm_statistics(module: nn.Module) -> set[str]:
    layers = ((prefix, part) for prefix, part in module.named_modules() if isinstance(part, _NormBase))
    return {name for prefix, layer in layers for name, _ in layer.named_buffers(prefix) if name.endswith(STATISTICS)}


def tensors_by_kind(module: nn.Module) -> dict[Kind, dict[str, Tensor]]:
    """Return the tensors that all ranks share, by kind and name."""
    buffers = shared_buffers(module)
    averaged = averaged_buffers(module)
    return {
        "parameters": dict(shared_parameters(module)),
        "statistics": {name: buffer for name, buffer in buffers.items() if name in averaged},
        "buffers": {name: buffer for name, buffer in buffers.items() if name not in averaged},
    }


@torch.no_grad()
def restart_average(average: nn.Module, module: nn.Module) -> None:
    """Copy the parameters or the buffers of ``module`` to ``average``, a copy of it, if they are damaged only there."""
    for named in (nn.Module.named_parameters, nn.Module.named_buffers):
        current: dict[str, Tensor] = dict(named(module))
        averaged = {name: t for name, t in named(average) if name in current and current[name].shape == t.shape}
        if set(nonfinite_among(averaged)).difference(nonfinite_among(current)):
            for name, tensor in averaged.items():
                tensor.copy_(current[name])


def nonfinite_among(tensors: Mapping[str, Tensor], may_be_infinite: Collection[str] = ()) -> list[str]:
    """Return the names of the dense tensors that contain NaN, or an infinity unless ``may_be_infinite`` names them."""
    views = {name: elements(tensor) for name, tensor in tensors.items() if has_mean(tensor)}
    dense = {
        name: torch.view_as_real(data) if data.is_complex() else data
        for name, data in views.items()
        if data is not None and data.numel()
    }
    # A sum is the fastest test, but it may overflow, and it is NaN for infinities of both signs.
    sums = _reduce_each(torch.sum, dense)
    suspects = {name: data for name, data in dense.items() if not math.isfinite(sums[name])}
    low = _reduce_each(torch.amin, suspects)
    high = _reduce_each(torch.amax, suspects)
    return [
        name
        for name in suspects
        if math.isnan(high[name]) or (name not in may_be_infinite and math.inf in (-low[name], high[name]))
    ]


def _reduce_each(reduce: Callable[[Tensor], Tensor], tensors: Mapping[str, Tensor]) -> dict[str, float]:
    """Reduce each tensor to a number, and synchronize with each device only once."""
    by_device: dict[torch.device, dict[str, Tensor]] = defaultdict(dict)
    for name, tensor in tensors.items():
        if tensor.dtype.itemsize == 1:  # float8 has no reductions
            result = reduce(torch.stack([reduce(chunk.float()) for chunk in tensor.reshape(-1).split(CHUNK)]))
        else:
            result = reduce(tensor)
        by_device[tensor.device][name] = result
    numbers: dict[str, float] = {}
    for results in by_device.values():
        numbers.update(zip(results, torch.stack(list(results.values())).tolist(), strict=True))
    return numbers
