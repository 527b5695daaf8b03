"""Numbers of 8 or 4 bits, with a common scale for each block of 128 (``wire_dtype="int8"`` and ``"int4"``).

With q bits and L = 2^(q−1) − 1, a block of values is sent as

    scale = max |value| / L  (float32),        code = round(value / scale)  in −L … L,

and means ``code · scale`` on every rank. Blocks belong to one tensor, whose last block is padded with zeros. Scales are
not finite if a value of their block is not.

16 blocks are a group, which holds 16 scales and then the codes. So groups start at multiples of 64 bytes, and a buffer
can be cut between any two of them. :mod:`.signs` has a narrower code in the same groups, with larger blocks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import Any, cast

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.snapshots.pieces import HOST, Batch, Pieces, piece_size
from lightning_gossip.replica.snapshots.signs import BLOCK, GROUP, Short, Signs

WireDtype = torch.dtype | Signs

_SCALES = 4 * GROUP  # bytes

_INT4: torch.dtype = vars(torch)["int4"]  # missing in torch's type stubs
BITS = {torch.int8: 8, _INT4: 4}
"""Bits of a code, by the wire dtype."""


@dataclass(frozen=True)
class Numbers:
    """The code that sends every value with ``bits`` bits; :class:`~.signs.Signs` has the same two methods."""

    bits: int

    def write(self, values: Tensor, scale: Tensor, codes: Tensor, scratch: Tensor, short: Short) -> None:
        """Write the ``scale`` (groups, 16, 1) and the ``codes`` (int8) of ``values`` (groups, 16, 128)."""
        scale.copy_(torch.abs(values, out=scratch).amax(dim=2, keepdim=True).div_(2 ** (self.bits - 1) - 1))
        divisor = torch.where(scale == 0, 1, scale)  # a block of zeros
        rounded = torch.div(values, divisor, out=scratch).round_()
        if self.bits == 4:
            low, high = rounded.to(torch.int8).chunk(2, dim=2)
            torch.add(low & 15, high, alpha=16, out=codes)
        else:
            codes.copy_(rounded)

    def read(self, scale: Tensor, codes: Tensor, values: Tensor) -> None:
        """Write the ``values`` of a result of :meth:`write`."""
        if self.bits == 4:
            low, high = values.chunk(2, dim=2)
            low.copy_((codes * 16) >> 4)
            high.copy_(codes >> 4)
        else:
            values.copy_(codes)
        values.mul_(scale.to(values.dtype))  # a product of two dtypes would allocate a converted copy


def code_of(wire_dtype: WireDtype) -> Numbers | Signs:
    """Return the code of a wire dtype that has blocks."""
    return wire_dtype if isinstance(wire_dtype, Signs) else Numbers(BITS[wire_dtype])


def has_blocks(wire_dtype: WireDtype | None) -> bool:
    """Whether values are sent in blocks."""
    return isinstance(wire_dtype, Signs) or wire_dtype in BITS


def block_of(wire_dtype: WireDtype | None) -> int:
    """Return the number of values in a block."""
    return wire_dtype.block if isinstance(wire_dtype, Signs) else BLOCK


def blocks_of(numel: int, wire_dtype: WireDtype | None = None) -> int:
    """Return the number of blocks of a tensor with ``numel`` elements."""
    return -(-numel // block_of(wire_dtype))


def group_bytes(wire_dtype: WireDtype) -> int:
    """Return the size of a group."""
    return _SCALES + GROUP * BLOCK * code_of(wire_dtype).bits // 8


def bytes_of(blocks: int, wire_dtype: WireDtype) -> int:
    """Return the size of ``blocks`` blocks, in whole groups."""
    return -(-blocks // GROUP) * group_bytes(wire_dtype)


class BlockedTensors:
    """Converts tensors to blocks and back, one piece at a time. Tensors and blocks may be on the host.

    Args:
        shapes: shapes of the tensors, in the order of the blocks.
        dtype: dtype of the values, float32 or wider.
        wire_dtype: see :func:`has_blocks`.
        device: device that computes.
    """

    def __init__(
        self, shapes: Sequence[torch.Size], dtype: torch.dtype, wire_dtype: WireDtype, device: torch.device
    ) -> None:
        self._dtype, self._code, self._device = dtype, wire_dtype, device
        self._parts = _divide([shape.numel() for shape in shapes], _groups_at_once(device, wire_dtype), wire_dtype)

    def write(self, tensors: list[Tensor], blocks: Tensor, origin: list[Tensor] | None = None) -> None:
        """Write ``tensors``, or their differences to ``origin``, to ``blocks`` (1-D, uint8)."""
        for part, values, scratch in self._with_scratch(2):
            with Pieces(self._device) as pieces:
                sources = pieces.read_all(tensors, part.pieces)
                if origin is None and sources[0].numel() == values.numel() and sources[0].dtype == values.dtype:
                    values = sources[0].view_as(values)  # the middle of a large tensor needs no copy
                else:
                    torch._foreach_copy_(views := part.to_fill(values), sources)
                    if origin is not None:
                        torch._foreach_sub_(views, pieces.read_all(origin, part.pieces))
                _write(values, pieces.overwritten(blocks, part.where), self._code, scratch, part.short)

    def filling(self, blocks: Tensor) -> Iterator[tuple[Batch, list[Tensor]]]:
        """Yield places for the values, as :meth:`pieces` does; write what the caller puts there to ``blocks``."""
        for part, values, scratch in self._with_scratch(2):
            yield part.pieces, part.to_fill(values)
            with Pieces(self._device) as pieces:
                _write(values, pieces.overwritten(blocks, part.where), self._code, scratch, part.short)

    def pieces(self, blocks: Tensor) -> Iterator[tuple[Batch, list[Tensor]]]:
        """Yield the values in ``blocks`` (1-D, uint8) piece by piece, without the memory for all of them.

        Yields:
            Indices of tensors with ranges of their elements, and their values, which later pieces overwrite.
        """
        for part, values in self._with_scratch(1):
            _read(Pieces(self._device).read(blocks, part.where), values, self._code)
            yield part.pieces, part.views(values)

    @overlapped()
    def mix(self, tensors: list[Tensor], own: Tensor, received: Sequence[Tensor], weight: float) -> None:
        """Subtract weight · Σ_k (own − received_k) from ``tensors``; the snapshots are blocks (1-D, uint8)."""
        for part, moves, mine, other in self._with_scratch(3):
            with Pieces(self._device) as pieces:
                _read(pieces.read(own, part.where), mine, self._code)
                for number, snapshot in enumerate(received):
                    _read(pieces.read(snapshot, part.where), other, self._code)
                    if number == 0:
                        torch.sub(mine, other, out=moves)
                    else:
                        moves += mine - other  # rounded before it is added, so that the partner adds the negative
                torch._foreach_add_(pieces.changed_all(tensors, part.pieces), part.views(moves), alpha=-weight)

    @overlapped()
    def add_signs(
        self, terms: Sequence[Tensor], weights: Sequence[float], own: int, starts: list[Tensor], moves: list[Tensor]
    ) -> None:
        """Subtract the weighted sum of ``terms`` from ``starts``; set ``moves`` to the term ``own`` less that sum."""
        for part, total, scratch in self._with_scratch(2):
            total.zero_()
            with Pieces(self._device) as pieces:
                for number, (signs, weight) in enumerate(zip(terms, weights, strict=True)):
                    unpacked = _scales_and_codes(pieces.read(signs, part.where), len(total))
                    (term := cast(Signs, self._code).term(*unpacked, total.dtype)).add_to(total, -weight, scratch)
                    if number == own:
                        sent = term
                torch._foreach_add_(pieces.changed_all(starts, part.pieces), views := part.views(total))
                sent.add_to(total, 1.0, scratch)
                for move, view in zip(pieces.changed_all(moves, part.pieces, reads=False), views, strict=True):
                    move.copy_(view)

    def _with_scratch(self, count: int) -> Iterator[tuple[Any, ...]]:
        """Yield each part with ``count`` buffers for its values, shape (groups, 16, block)."""
        most = self._parts[0].groups
        scratch = torch.empty(count, most, GROUP, block_of(self._code), dtype=self._dtype, device=self._device).unbind()
        for part in self._parts:
            yield part, *(scratch if part.groups == most else (values[: part.groups] for values in scratch))


@dataclass
class _Part:
    """Some groups of blocks that are converted together.

    Attributes:
        groups: number of groups.
        where: their bytes among all blocks.
        pieces: for each piece of a tensor in these groups, the index of the tensor and a range of its elements.
        lengths: number of values of each piece and of the padding behind it, in turns.
        short: see :data:`.signs.Short`.
    """

    groups: int
    where: slice
    pieces: list[tuple[int, slice]] = field(default_factory=list)
    lengths: list[int] = field(default_factory=list)
    short: list[tuple[int, int]] = field(default_factory=list)

    def views(self, values: Tensor) -> list[Tensor]:
        """Return the places of the pieces among the ``values`` of the groups."""
        return list(values.view(-1).split_with_sizes(self.lengths)[::2])

    def to_fill(self, values: Tensor) -> list[Tensor]:
        """Return :meth:`views`, and set the padding to 0."""
        places = values.view(-1).split_with_sizes(self.lengths)
        for padding in compress(places[1::2], self.lengths[1::2]):
            padding.zero_()
        return list(places[::2])


def _divide(sizes: Sequence[int], count: int, wire_dtype: WireDtype) -> list[_Part]:
    """Divide tensors of these sizes into parts of ``count`` groups."""
    block, nbytes = block_of(wire_dtype), group_bytes(wire_dtype)
    groups, most = -(-sum(blocks_of(size, wire_dtype) for size in sizes) // GROUP), count * GROUP * block
    ends = [(first, min(first + count, groups)) for first in range(0, groups, count)]
    parts = [_Part(last - first, slice(first * nbytes, last * nbytes)) for first, last in ends]
    position = 0  # in the sequence of all blocks' values
    for index, size in enumerate(sizes):
        start = 0
        while start < size:
            number, offset = divmod(position + start, most)
            stop = min(size, start + most - offset)
            parts[number].pieces.append((index, slice(start, stop)))
            parts[number].lengths += stop - start, -(stop - start) % block
            if stop % block:
                parts[number].short.append(((offset + stop - start) // block, stop % block))
            start = stop
        position += blocks_of(size, wire_dtype) * block
    parts[-1].lengths[-1] += groups * GROUP * block - position
    return parts


def _groups_at_once(device: torch.device, wire_dtype: WireDtype) -> int:
    return max(1, piece_size(device) // (GROUP * block_of(wire_dtype)))


def scales(blocks: Tensor, wire_dtype: WireDtype) -> Tensor:
    """Return the scales in ``blocks`` (1-D, uint8) as a view, shape (groups, 16)."""
    return blocks.view(-1, group_bytes(wire_dtype))[:, :_SCALES].view(torch.float32)


def to_blocks(values: Tensor, wire_dtype: WireDtype) -> Tensor:
    """Return the blocks (1-D, uint8) of ``values``, which are whole groups, contiguous, and float32 or wider."""
    groups = values.view(-1, GROUP, block_of(wire_dtype))
    blocks = values.new_empty(len(groups) * group_bytes(wire_dtype), dtype=torch.uint8)
    _write(groups, blocks, wire_dtype, torch.empty_like(groups))
    return blocks


def from_blocks(blocks: Tensor, wire_dtype: WireDtype, dtype: torch.dtype) -> Tensor:
    """Return the values (1-D) in ``blocks`` (1-D, uint8)."""
    groups = blocks.new_empty(len(blocks) // group_bytes(wire_dtype), GROUP, block_of(wire_dtype), dtype=dtype)
    _read(blocks, groups, wire_dtype)
    return groups.view(-1)


def mean(
    terms: Sequence[Tensor], out: Tensor, wire_dtype: WireDtype, dtype: torch.dtype, device: torch.device = HOST
) -> bool:
    """Write the mean of ``terms`` (1-D, uint8, whole groups) to ``out``; ``device`` sums them in order in ``dtype``.

    Returns:
        Whether it is finite.
    """
    nbytes = group_bytes(wire_dtype)
    groups, count = out.numel() // nbytes, _groups_at_once(device, wire_dtype)
    scratch = torch.empty(2, min(groups, count), GROUP, BLOCK, dtype=dtype, device=device)
    with overlapped():
        for first in range(0, groups, count):
            where = slice(first * nbytes, (first + count) * nbytes)
            total, values = scratch[:, : groups - first]
            with Pieces(device) as pieces:
                _read(pieces.read(terms[0], where), total, wire_dtype)
                for term in terms[1:]:
                    _read(pieces.read(term, where), values, wire_dtype)
                    total += values
                _write(total.div_(len(terms)), pieces.overwritten(out, where), wire_dtype, values)
    return bool(torch.isfinite(scales(out, wire_dtype)).all())


def _scales_and_codes(blocks: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Return views of ``count`` groups (1-D, uint8), with the shapes (count, 16, 1) and (count, 16, bytes)."""
    groups = blocks.view(torch.int8).view(count, -1)
    return groups[:, :_SCALES].view(torch.float32).unsqueeze(2), groups[:, _SCALES:].view(count, GROUP, -1)


def _write(values: Tensor, blocks: Tensor, code: WireDtype, scratch: Tensor, short: Short = ()) -> None:
    """Write ``values``, shape (groups, 16, block), to ``blocks`` (1-D, uint8); ``scratch`` is overwritten."""
    code_of(code).write(values, *_scales_and_codes(blocks, len(values)), scratch, short)


def _read(blocks: Tensor, values: Tensor, code: WireDtype) -> None:
    """Read ``values``, shape (groups, 16, block), from ``blocks`` (1-D, uint8)."""
    code_of(code).read(*_scales_and_codes(blocks, len(values)), values)
