"""Finds NaN and infinite values in a module, without collectives and without copying its tensors.

``Tensor.isfinite`` allocates more than the size of its input, which may fail right after an out-of-memory error.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping

import torch
from torch import Tensor, nn

from lightning_gossip.replica.comparison import averaged_buffers, shared_buffers, shared_parameters
from lightning_gossip.replica.tensors import elements, has_mean
from lightning_gossip.rules.mixing import CHUNK


def damaged_tensors(module: nn.Module) -> list[str]:
    """Return the names of the parameters and buffers that show that ``module`` has diverged.

    Trainable parameters and averaged buffers must be finite. Other tensors only must not contain NaN, because masks
    and running extremes hold infinities on purpose.
    """
    tensors: dict[str, Tensor] = {**shared_parameters(module), **shared_buffers(module)}
    untrained = {name for name, tensor in tensors.items() if not tensor.requires_grad}
    return nonfinite_among(tensors, may_be_infinite=untrained - averaged_buffers(module))


def nonfinite_among(tensors: Mapping[str, Tensor], may_be_infinite: Collection[str] = ()) -> list[str]:
    """Return the names of the dense tensors that contain NaN, or an infinity unless ``may_be_infinite`` names them."""
    dense = {
        name: torch.view_as_real(data) if data.is_complex() else data
        for name, tensor in tensors.items()
        if has_mean(tensor) and (data := elements(tensor)) is not None and data.numel()
    }
    # A sum is the fastest test, but it may overflow, and it is NaN for infinities of both signs.
    sums = _reduce_each(torch.sum, dense)
    suspects = {name: data for name, data in dense.items() if not math.isfinite(sums[name])}
    low, high = _reduce_each(torch.amin, suspects), _reduce_each(torch.amax, suspects)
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
