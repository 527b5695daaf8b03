"""Sparse sign compression, for links that are too slow for 4 bits (``wire_dtype="auto"``).

A block is split into 128 groups of m adjacent values. Only the index and the sign of each group's largest value are
sent. Magnitudes are truncated to bfloat16 first, and the last of equal ones wins. With s_j the largest of group j,

    scale = Σ s_j² / Σ s_j  (float32).

A group with s_j > scale / 2 decodes to ±scale at that index, and everything else decodes to 0. So a zero stays zero,
and no element of the residual is larger than the value itself. Groups of zeros, such as unused embedding rows and
padding, do not dilute the scale.

A group's symbol is 2 · (index + 1) + (1 if negative), or 0 for "nothing". Symbols are stored in bit planes: bit k of
byte j of plane p is bit p of symbol 256 k + j of the frame.

Groups of values from m different rows of a matrix would be faster to compare, but trained worse.
"""

from dataclasses import dataclass
from typing import override

import torch
from torch import Tensor

from lightning_gossip.arguments import check_integer
from lightning_gossip.compression.scaled import BLOCKS, SYMBOLS, ScaledCodec, split_frames

_LOWEST_BITS = 0x0101010101010101
"""The lowest bit of each byte. Bit planes are processed as int64, eight symbols at a time."""


@dataclass
class SparseSign(ScaledCodec):
    """Sends at most one sign for every ``m`` values. With m = 3, 7, 15 or 31, no index is left unused."""

    m: int

    error_feedback = True

    def __post_init__(self) -> None:
        self.block_size = SYMBOLS * check_integer("m", self.m, low=1, high=63)

    @property
    @override
    def symbol_bits(self) -> int:
        return self.m.bit_length() + 1

    @override
    def encode_into(self, values: Tensor, payload: Tensor, scratch: Tensor) -> None:
        """Compare the values' bits as int16, which halves the memory traffic and keeps the order of magnitudes.

        Indices are found by products, because ``argmax`` and booleans are several times slower on a CPU.
        """
        scales, planes = split_frames(payload)
        frames = len(values)
        # row k holds value k of all groups of a frame, so that the inner loops run over adjacent memory
        signed, magnitudes, *_ = scratch.view(torch.int16).view(-1, frames, self.m, BLOCKS * SYMBOLS).unbind()
        signed.copy_(_upper_halves(values.float()).view(frames, -1, self.m).mT)
        largest = torch.bitwise_and(signed, 0x7FFF, out=magnitudes).amax(dim=1).view(frames, BLOCKS, SYMBOLS)

        sizes = largest.view(torch.bfloat16).to(values.dtype)
        sums = sizes.sum(dim=2, keepdim=True).clamp_(min=torch.finfo(sizes.dtype).tiny)  # for a block of zeros
        scales.copy_(sizes.mul_(sizes).sum(dim=2, keepdim=True).div_(sums))

        # raised to the threshold, the maximum of a group below it matches none of its values
        torch.maximum(largest, _upper_halves(scales * 0.5) + 1, out=largest)
        is_sent = magnitudes.eq_(largest.view(frames, 1, -1))
        if_positive = torch.arange(2, 2 * self.m + 1, 2, dtype=torch.int16, device=values.device).view(-1, 1)
        symbols = torch.sub(if_positive, signed.clamp_(-1, 0), out=signed)
        self._pack(symbols.mul_(is_sent).amax(dim=1).to(torch.int8), planes)

    @override
    def decode_into(self, payload: Tensor, values: Tensor) -> None:
        self._scatter(values.zero_(), payload, 1.0, values.new_empty(len(payload), BLOCKS, SYMBOLS))

    @override
    def add_to(self, total: Tensor, payload: Tensor, weight: float, scratch: Tensor) -> None:
        terms = scratch.view(-1)[: len(payload) * BLOCKS * SYMBOLS].view(-1, BLOCKS, SYMBOLS)
        self._scatter(total, payload, weight, terms)

    def _scatter(self, total: Tensor, payload: Tensor, weight: float, terms: Tensor) -> None:
        """Add ``weight`` times the decoded values to ``total``; ``terms`` is a buffer with a value for each group."""
        scales, planes = split_frames(payload)
        negative, positions = self._unpack(planes)
        is_sent = positions.clamp(max=1)
        terms.copy_(is_sent.sub(negative, alpha=2)).mul_(scales.to(total.dtype) * weight)
        starts = torch.arange(0, self.block_size, self.m, dtype=torch.int16, device=total.device)
        indices = positions.sub_(is_sent).short().add_(starts).long()
        total.view(len(payload), BLOCKS, -1).scatter_add_(2, indices, terms)

    def _pack(self, symbols: Tensor, planes: Tensor) -> None:
        words = symbols.view(len(planes), 1, 8, -1).view(torch.int64)
        bits = (words >> _column(self.symbol_bits, words.device).unsqueeze(1)).bitwise_and_(_LOWEST_BITS)
        planes.view(torch.int64).copy_(bits.bitwise_left_shift_(_column(8, words.device)).sum(dim=2).flatten(1))

    def _unpack(self, planes: Tensor) -> tuple[Tensor, Tensor]:
        """Return each group's sign bit, and its index plus 1 or 0 for "nothing"; int8 of shape ``(n, 16, 128)``."""
        words = planes.view(torch.int64).view(len(planes), self.symbol_bits, 1, -1)
        bits = (words >> _column(8, words.device)).bitwise_and_(_LOWEST_BITS)
        negative, positions, *higher = bits.view(torch.int8).view(len(planes), -1, BLOCKS, SYMBOLS).unbind(1)
        positions = positions.contiguous()
        for exponent, plane in enumerate(higher, 1):
            positions.add_(plane, alpha=2**exponent)
        return negative, positions


def _upper_halves(values: Tensor) -> Tensor:
    """Return a view of the bits of float32 ``values`` truncated to bfloat16, as int16."""
    return values.view(torch.int16)[..., 1::2]


def _column(count: int, device: torch.device) -> Tensor:
    return torch.arange(count, device=device).view(count, 1)
