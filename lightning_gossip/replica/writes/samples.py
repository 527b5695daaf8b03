"""A few elements of each parameter, read with one kernel. They stay on the device, so that nothing waits for them."""

from collections.abc import Mapping
from itertools import compress

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.host_copies import overlapped, to_host
from lightning_gossip.replica.tensors import elements, wide

_ELEMENTS = 128
"""Size of the sample of each parameter."""


def can_sample(parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the parameters of which one sample can be taken: ordinary floats on the device of the first."""
    floats = {name: p for name, p in parameters.items() if p.is_floating_point() and p.itemsize > 1 and p.numel()}
    device = next((p.device for p in floats.values()), None)
    return {name: p for name, p in floats.items() if p.device == device and elements(p) is not None}


class Samples:
    """Takes samples of these ``parameters``."""

    def __init__(self, parameters: dict[str, Tensor]) -> None:
        self.parameters = parameters
        self._addresses: list[int] = []
        self._views: list[Tensor] = []

    def take(self) -> Tensor:
        """Return a row of elements for each parameter."""
        if not self.parameters:
            return torch.zeros(0, _ELEMENTS, device="cpu")
        addresses = list(map(Tensor.data_ptr, self.parameters.values()))
        if addresses != self._addresses:
            self._addresses = addresses
            self._views = [view for parameter in self.parameters.values() for view in _spread(parameter)]
        values = torch.cat(self._views)
        return values.to(wide(values.dtype)).view(-1, _ELEMENTS)

    def covers(self, name: str) -> bool:
        """Whether the sample has all elements of this parameter."""
        return name in self.parameters and self.parameters[name].numel() <= _ELEMENTS

    def names_of(self, flags: Tensor) -> set[str]:
        """Return the names of the parameters whose flag is set; one wait for a device."""
        names: set[str] = set()
        with overlapped():
            to_host(flags, lambda on_host: names.update(compress(self.parameters, on_host.tolist())))
        return names


def _spread(parameter: Tensor) -> list[Tensor]:
    """Return views of evenly spread elements, and zeros for those that a small parameter lacks."""
    data = elements(parameter)
    size = 0 if data is None else min(data.numel(), _ELEMENTS)
    missing = [parameter.new_zeros(_ELEMENTS - size)] if size < _ELEMENTS else []
    if data is None:
        return missing
    stride = (max(1, data.numel() // _ELEMENTS) - 1) | 1  # odd, so that they rarely lie in one column
    return [data.as_strided((size,), (stride,)), *missing]
