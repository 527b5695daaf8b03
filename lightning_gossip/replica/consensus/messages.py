"""Tensors of any size, device and memory layout as a sequence of flat messages of a limited size."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.pieces import Pieces


@dataclass
class Message:
    """Ranges of elements of some tensors of one dtype, each at its offset.

    Attributes:
        parts: name of the tensor, first element, number of elements, and offset in the message.
        size: number of elements, with the gaps between the parts.
    """

    dtype: torch.dtype
    parts: list[tuple[str, int, int, int]] = field(default_factory=list)
    size: int = 0

    def read(self, tensors: Mapping[str, Tensor], device: torch.device, dtype: torch.dtype | None = None) -> Tensor:
        """Return this message of ``tensors`` as a new 1-D tensor on ``device``, with zeros in the gaps."""
        create = torch.empty if self.size == sum(count for _, _, count, _ in self.parts) else torch.zeros
        flat = create(self.size, dtype=dtype or self.dtype, device=device)
        for name, start, count, offset in self.parts:
            tensor = tensors[name]
            flat[offset : offset + count].copy_(Pieces(tensor.device).read(tensor, slice(start, start + count)))
        return flat

    def write(self, flat: Tensor, tensors: Mapping[str, Tensor]) -> None:
        """Write ``flat``, which is laid out as :meth:`read` returns it, into contiguous ``tensors``."""
        for name, start, count, offset in self.parts:
            tensors[name].view(-1)[start : start + count].copy_(flat[offset : offset + count])


def messages(tensors: Mapping[str, Tensor], size: int, align: int = 1) -> Iterator[Message]:
    """Yield messages of at most ``size`` elements; ``align`` divides it, and the offset at which a tensor starts."""
    for dtype in dict.fromkeys(tensor.dtype for tensor in tensors.values()):
        message = Message(dtype)
        for name, tensor in tensors.items():
            start = 0
            while tensor.dtype == dtype and start < tensor.numel():
                count = min(tensor.numel() - start, size - message.size)
                message.parts.append((name, start, count, message.size))
                message.size += -(-count // align) * align
                start += count
                if message.size == size:
                    yield message
                    message = Message(dtype)
        if message.parts:
            yield message
