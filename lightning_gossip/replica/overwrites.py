"""Detection of an optimizer that overwrites exchanges, from copies of the parameters that cannot be found.

A few elements are compared before an exchange, after it, and after the next update. If they are back where they were,
that is no proof yet: the gradients of this rank's own data may have moved them back. So one element is displaced
during the following update, once its gradient is computed. An optimizer that adds its update keeps the offset.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.replica.tensors import sample, sample_stride

_PARAMETERS = 8
"""Number of parameters from which elements are compared."""

_COMPARISONS, _OFFSETS = 1000, 2
"""An optimizer is trusted once it has passed this number of either."""


class OverwriteCheck:
    """Checks the updates of the optimizer with this class name."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._comparisons = self._offsets = 0
        self._parameters: Sequence[Tensor] = ()  # empty unless an exchange came after the last update
        self._before: list[Tensor] = []
        self._after: list[Tensor] = []
        self._has_updated = False
        self._suspect: tuple[Tensor, float] | None = None  # a view of one element, and the size of its offset
        self._displaced = 0.0, 0.0  # from which value, and by how much

    def before_exchange(self, parameters: Sequence[Tensor]) -> None:
        """Note elements of the ``parameters`` that the optimizer trains, as its last update left them."""
        if not self._parameters and self._comparisons < _COMPARISONS and self._offsets < _OFFSETS:
            real = [p for p in parameters if p.is_floating_point()]
            self._parameters = real[:: 1 + len(real) // _PARAMETERS]
            self._before = self._samples()

    def after_exchange(self) -> None:
        """Note the same elements again."""
        self._after = self._samples()

    def before_update(self) -> None:
        """Displace one element, if the last update has undone an exchange."""
        if self._suspect is not None and not self._has_updated:
            element, size = self._suspect
            value = float(element)
            # towards zero, where limits of weights are least likely to remove it
            self._displaced = value, float(element.sub_(math.copysign(size, value))) - value
        self._has_updated = True

    def after_update(self) -> None:
        """End a step; raise ``RuntimeError`` if the optimizer has overwritten the displaced element."""
        if not self._has_updated:
            return
        if self._suspect is not None:
            (element, _), (value, shift) = self._suspect, self._displaced
            if abs(float(element) - value) < abs(float(element) - value - shift):
                raise RuntimeError(
                    f"The optimizer {self._name} overwrites exchanges with its own copy of the parameters, so each rank"
                    " trains alone. Keep such copies in `optimizer.state[parameter]`, or use mixed precision."
                )
            element.sub_(shift)
            self._suspect, self._offsets = None, self._offsets + 1
        elif self._parameters:
            self._compare()
        self._has_updated, self._parameters = False, ()

    def _compare(self) -> None:
        self._comparisons += 1
        before, after, now = (torch.cat(samples) for samples in (self._before, self._after, self._samples()))
        if 2 * torch.dist(now, before) < torch.dist(now, after):
            moves = [(one - other).abs() for one, other in zip(self._before, self._after, strict=True)]
            p, move = max(zip(self._parameters, moves, strict=True), key=lambda pair: float(pair[1].max()))
            place = np.unravel_index(int(move.argmax()) * sample_stride(p), p.shape)
            self._suspect = p.data[tuple(map(int, place))], 8 * float(move.max())

    def _samples(self) -> list[Tensor]:
        return [sample(p).to(self._parameters[0].device, torch.float64) for p in self._parameters]
