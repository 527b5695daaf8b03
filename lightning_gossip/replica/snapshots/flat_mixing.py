"""Mixing of whole snapshots, one dtype after the other, and the check whether they are finite."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.blocks import BlockedTensors
from lightning_gossip.replica.snapshots.flat import FlatLayout
from lightning_gossip.rules import mixing


class Scratch:
    """Buffers for differences, by dtype, small enough for a CPU's cache.

    A GPU needs none, because it mixes all elements at once.
    """

    def __init__(self) -> None:
        self._buffers: dict[torch.dtype, Tensor] = {}
        self._layout: FlatLayout | None = None
        self._blocked: dict[int, BlockedTensors] = {}  # of this layout, by segment

    def __call__(self, dtype: torch.dtype, device: torch.device) -> Tensor | None:
        """Return the buffer for a dtype; None to mix all elements at once."""
        if device.type != "cpu":
            return None
        if dtype not in self._buffers:
            self._buffers[dtype] = torch.empty(mixing.CHUNK, dtype=dtype)
        return self._buffers[dtype]

    def blocked(self, layout: FlatLayout, index: int, device: torch.device) -> BlockedTensors:
        """Return the converter for the segment of ``layout`` with this number."""
        if self._layout is not layout:
            self._blocked, self._layout = {}, layout
        if index not in self._blocked:
            self._blocked[index] = layout.blocked(index, device)
        return self._blocked[index]

    def like(self, tensor: Tensor) -> Tensor:
        """Return a buffer with the shape of ``tensor``; a new one if the tensor is larger than a chunk."""
        buffer = self(tensor.dtype, tensor.device)
        return (
            torch.empty_like(tensor)
            if buffer is None or tensor.numel() > buffer.numel()
            else buffer[: tensor.numel()].view(tensor.shape)
        )


def mix_segments(
    layout: FlatLayout,
    parameters: Mapping[str, Tensor],
    own: Tensor,
    received: Sequence[Tensor],
    weight: float,
    scratch: Scratch,
) -> bool:
    """Subtract weight · Σ_k (own − received_k) from ``parameters``.

    Args:
        layout: layout of the snapshots.
        parameters: parameters by name.
        own, received: snapshots, 1-D, uint8, in that layout.
        weight: weight of the sum.
        scratch: buffers for differences; see :func:`~lightning_gossip.rules.mixing.mix`.

    Returns:
        Whether all differences were finite. If not, the parameters are unchanged except for rounding.
    """

    def mix(index: int, weight: float) -> bool:
        segment = layout.segments[index]
        targets = [parameters[name] for name in segment.names]
        mine, *others = (segment.of(payload) for payload in (own, *received))
        if not segment.blocks:
            return mixing.mix(targets, mine, others, weight, scratch(segment.dtype, own.device))
        if not all(mixing.is_finite(segment.marks(snapshot)) for snapshot in (mine, *others)):
            return False
        scratch.blocked(layout, index, own.device).mix(targets, mine, others, weight)
        return True

    for index in range(len(layout.segments)):
        if not mix(index, weight):
            for mixed in range(index):
                mix(mixed, -weight)
            return False
    return True


def is_finite(snapshot: Tensor, layout: FlatLayout) -> bool:
    """Whether no element of ``snapshot`` (1-D, uint8, as laid out) is NaN or infinite."""
    parts = ((segment, snapshot[segment.start : segment.start + segment.nbytes]) for segment in layout.segments)
    return all(mixing.is_finite(segment.marks(part)) for segment, part in parts)
