"""Block-wise quantization to 8 or 4 bits (``wire_dtype="int8"`` and ``"int4"``).

With q bits and L = 2^(q−1) − 1, a block of 128 values is sent as

    scale = max |value| / L  (float32),        symbol = round(value / scale)  in −L … L,

and is decoded as ``symbol · scale``. With 4 bits, byte j of a block holds symbol j in its low half and symbol 64 + j in
its high half.
"""

from dataclasses import dataclass
from typing import Literal, override

import torch
from torch import Tensor

from lightning_gossip.compression.scaled import BLOCKS, SYMBOLS, ScaledCodec, split_frames


@dataclass
class Quantize(ScaledCodec):
    """Sends every value with ``bits`` bits."""

    bits: Literal[4, 8]

    block_size = SYMBOLS

    def __post_init__(self) -> None:
        self.needs_anchor = self.bits == 4  # 15 levels are too coarse for the weights themselves

    @property
    @override
    def symbol_bits(self) -> int:
        return self.bits

    @property
    @override
    def format_name(self) -> str:
        return f"torch.int{self.bits}"

    @override
    def encode_into(self, values: Tensor, payload: Tensor, scratch: Tensor) -> None:
        scales, packed = split_frames(payload)
        values, scratch, packed = (each.view(len(payload), BLOCKS, -1) for each in (values, scratch, packed))
        scales.copy_(torch.abs(values, out=scratch).amax(dim=2, keepdim=True).div_(2 ** (self.bits - 1) - 1))
        divisor = torch.where(scales == 0, 1, scales)  # a block of zeros
        rounded = torch.div(values, divisor, out=scratch).round_()
        if self.bits == 4:
            low, high = rounded.to(torch.int8).chunk(2, dim=2)
            torch.add(low & 15, high, alpha=16, out=packed)
        else:
            packed.copy_(rounded)

    @override
    def decode_into(self, payload: Tensor, values: Tensor) -> None:
        scales, packed = split_frames(payload)
        values = values.view(len(payload), BLOCKS, -1)
        packed = packed.view(len(payload), BLOCKS, -1)
        if self.bits == 4:
            low, high = values.chunk(2, dim=2)
            low.copy_((packed * 16) >> 4)
            high.copy_(packed >> 4)
        else:
            values.copy_(packed)
        values.mul_(scales.to(values.dtype))  # a product of two dtypes would allocate a converted copy
