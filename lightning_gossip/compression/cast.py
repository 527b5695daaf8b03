"""Casting to a narrower floating-point dtype, such as ``wire_dtype="bfloat16"``."""

from dataclasses import dataclass
from typing import override

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec


@dataclass(frozen=True)
class Cast(Codec):
    """Sends each value in ``dtype``. A cast to a tensor's own dtype sends it unchanged."""

    dtype: torch.dtype

    block_size = 1
    needs_anchor = False

    @override
    def nbytes(self) -> int:
        return self.dtype.itemsize

    @override
    def encode(self, values: Tensor) -> Tensor:
        return values.to(self.dtype).view(torch.uint8)

    @override
    def decode(self, payload: Tensor) -> Tensor:
        return payload.view(self.dtype)

    @override
    def decode_into(self, payload: Tensor, values: Tensor) -> None:
        values.copy_(self.decode(payload))

    @property
    @override
    def format_name(self) -> str:
        return str(self.dtype)

    @property
    @override
    def view_dtype(self) -> torch.dtype:
        return self.dtype

    @override
    def applies_to(self, dtype: torch.dtype) -> bool:
        return dtype.is_floating_point and self.dtype.itemsize < dtype.itemsize
