"""Signs of the largest differences, for links that are too slow for 4 bits (``wire_dtype="auto"``).

A block has 128 times m neighbouring values. Of each m, the sign and the place of the largest are sent: a positive
value before a negative one, and else the last one. With

    scale = mean of these 128 magnitudes  (float32),

the block means ±scale in these places and 0 in all others. No other scale leaves a smaller rest, which is always
shorter than the block. Blocks belong to one tensor; the padding of its last one does not count in the mean.

The m values must be neighbours. Values from m rows of a matrix would be faster to compare, but trained worse.

As in :mod:`.blocks`, a group has the scales of 16 blocks and then their codes, 2 · place + (1 if negative). These are
stored bit by bit: bit k of byte j of plane p is bit p of code 256 k + j. So all loops run over adjacent numbers.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

BLOCK = 128
"""Number of codes with a common scale."""

GROUP = 16
"""Number of blocks in a group."""

Short = Sequence[tuple[int, int]]
"""The number of each block with padding, and that of its values."""


@dataclass(frozen=True)
class Signs:
    """The code that sends one of ``m`` values, a power of two up to 64; it takes the place of a wire dtype."""

    m: int
    itemsize = 0  # narrower than every dtype

    @property
    def bits(self) -> int:
        """Bits of a code."""
        return self.m.bit_length()

    @property
    def block(self) -> int:
        """Number of values in a block."""
        return BLOCK * self.m

    def write(self, values: Tensor, scale: Tensor, planes: Tensor, scratch: Tensor, short: Short) -> None:
        """Write the ``scale`` (groups, 16, 1) and the ``planes`` (int8) of ``values`` (groups, 16, 128 m).

        Comparisons write floats, and places are found by products: on a CPU, booleans and ``argmax`` are far slower.
        """
        if self.m == 1:
            sums = torch.abs(values, out=scratch).sum(dim=2, keepdim=True)
            codes = torch.lt(values, 0, out=scratch)
        else:
            rows = scratch.view(-1, GROUP, self.m, BLOCK).copy_(values.view(-1, GROUP, BLOCK, self.m).mT)
            highest, lowest = rows.amax(dim=2), rows.amin(dim=2).neg_()
            negative = torch.gt(lowest, highest, out=torch.empty_like(lowest))
            largest = torch.maximum(highest, lowest, out=highest)
            sums = largest.sum(dim=2, keepdim=True)
            marks = rows.eq_(largest.addcmul_(largest, negative, value=-2).unsqueeze(2))
            doubled = torch.arange(0, 2 * self.m, 2, dtype=values.dtype, device=values.device)
            codes = marks.mul_(doubled.view(-1, 1)).amax(dim=2).add_(negative)
        for number, count in short:  # with the padding in its mean, a single value would need hundreds of rounds
            sums.view(-1)[number].mul_(BLOCK / -(-count // self.m))
        scale.copy_(sums.div_(BLOCK))
        bits = codes.to(torch.int8).view(len(values), 1, 8, -1)
        if self.m > 1:
            bits = (bits >> _numbers(self.bits, values.device).unsqueeze(1)).bitwise_and_(1)
        planes.copy_(bits.bitwise_left_shift_(_numbers(8, values.device)).sum(dim=2, dtype=torch.int8).view_as(planes))

    def read(self, scale: Tensor, planes: Tensor, values: Tensor) -> None:
        """Write the ``values`` of a result of :meth:`write`."""
        self.term(scale, planes, values.dtype).add_to(values.zero_(), 1.0, torch.empty_like(values))

    def term(self, scale: Tensor, planes: Tensor, dtype: torch.dtype) -> Term:
        """Unpack a result of :meth:`write`, to add it to totals of ``dtype``."""
        bits = (planes.view(len(scale), self.bits, 1, -1) >> _numbers(8, scale.device)).bitwise_and_(1)
        negative, *of_places = bits.view(len(scale), self.bits, GROUP, BLOCK).unbind(1)
        places = None
        if of_places:
            for number, bit in enumerate(of_places[1:], 1):
                of_places[0].add_(bit, alpha=2**number)
            places = of_places[0].long().add_(torch.arange(0, self.block, self.m, device=scale.device))
        return Term(negative.mul_(-2).add_(1), scale.to(dtype), places)


@dataclass(frozen=True)
class Term:
    """Unpacked signs.

    Attributes:
        signs: ±1 (int8), shape (groups, 16, 128).
        scale: shape (groups, 16, 1).
        places: of the signs within their blocks; None if every value has one.
    """

    signs: Tensor
    scale: Tensor
    places: Tensor | None

    def add_to(self, total: Tensor, weight: float, scratch: Tensor) -> None:
        """Add the values to ``total`` (groups, 16, 128 m), times ``weight``; ``scratch`` has its shape.

        Only products with ±1 may be fused with a sum, so all kinds of devices get the same bits.
        """
        if self.places is None:
            # new memory for each term would cost more in page faults than all the arithmetic
            total.addcmul_(scratch.copy_(self.signs), self.scale * weight)
        else:
            total.scatter_add_(2, self.places, self.signs.to(total.dtype).mul_(self.scale * weight))


def _numbers(count: int, device: torch.device) -> Tensor:
    return torch.arange(count, dtype=torch.int8, device=device).view(count, 1)
