"""Mixing of whole snapshots, one dtype after the other, and the check whether they are finite."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.flat import FlatLayout
from lightning_gossip.replica.snapshots.pieces import HOST, piece_size
from lightning_gossip.rules import mixing


class Scratch:
    """Buffers for differences, each of a fixed size."""

    def __init__(self) -> None:
        self._buffers: dict[tuple[torch.dtype, torch.device], Tensor] = {}

    def __call__(self, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return the buffer for a dtype on a device."""
        if (dtype, device) not in self._buffers:
            # a GPU is waited for once for each buffer full, and mixing holds few others
            size = mixing.CHUNK if device == HOST else 3 * piece_size(device)
            self._buffers[dtype, device] = torch.empty(size, dtype=dtype, device=device)
        return self._buffers[dtype, device]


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
        mine, *others = map(segment.of, (own, *received))
        if not segment.blocks:
            return mixing.mix(targets, mine, others, weight, scratch(segment.dtype, targets[0].device))
        if not all(mixing.is_finite(segment.marks(snapshot)) for snapshot in (mine, *others)):
            return False
        layout.blocked(index, targets[0].device).mix(targets, mine, others, weight)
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
