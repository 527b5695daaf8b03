"""Notices that a custom loop has replaced its weights between two steps, for example with a moving average.

Version counters cannot tell: they miss writes to ``.data``, and they change when the trained weights are swapped back.
So a few hundred values of each trainable parameter are copied after each step, on their device.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from lightning_gossip.replica.tensors import elements, is_plain, sample_stride


class TrainedWeights:
    """A sample of the weights as training has left them.

    Args:
        parameters: returns the replica's parameters by name.
    """

    def __init__(self, parameters: Callable[[], Mapping[str, Tensor]]) -> None:
        self._parameters = parameters
        self.forget()

    def forget(self) -> None:
        """Take any weights for trained ones until :meth:`note`, and release the parameters."""
        self._addresses: list[int] = []
        self._views: dict[object, list[Tensor]] = {}
        self._noted: list[Tensor] | None = None
        self._names: list[str] = []

    def note(self) -> None:
        """Note the current weights as the trained ones."""
        parameters = self._parameters()
        self._names = [
            name for name, parameter in parameters.items() if parameter.requires_grad and is_plain(parameter)
        ]
        self._noted = self._sample(parameters)

    def are_in_module(self) -> bool:
        """Whether the module still holds the noted weights."""
        if self._noted is None:
            return True
        now = [sample.cpu() for sample in self._sample(self._parameters())]
        noted = [sample.cpu() for sample in self._noted]
        return len(now) == len(noted) and all(map(torch.equal, now, noted, strict=True))

    def _sample(self, parameters: Mapping[str, Tensor]) -> list[Tensor]:
        """Return the sampled values as bytes, so that NaN equals itself; one tensor for each device and dtype."""
        tensors = [parameters[name] for name in self._names if name in parameters]
        if (addresses := [tensor.data_ptr() for tensor in tensors]) != self._addresses:
            self._addresses = addresses
            self._views = defaultdict(list)
            for data in map(elements, tensors):
                if data is not None and data.numel():
                    flat = data.as_strided((data.numel(),), (1,))
                    self._views[data.device, data.dtype].append(flat[:: sample_stride(data)])
        return [torch.cat(views).view(torch.uint8) for views in self._views.values()]
