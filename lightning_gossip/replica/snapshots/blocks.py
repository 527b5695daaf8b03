"""Numbers of 8 or 4 bits, with a common scale for each block of 128 (``wire_dtype="int8"`` and ``"int4"``).

With q bits and L = 2^(q−1) − 1, a block of values is sent as

    scale = max |value| / L  (float32),        code = round(value / scale)  in −L … L,

and means ``code · scale`` on every rank. Blocks belong to one tensor, whose last block is padded with zeros. Scales are
not finite if a value of their block is not.

16 blocks are a group, which holds 16 scales and then the codes. So groups start at multiples of 64 bytes, and a buffer
can be cut between any two of them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch
from torch import Tensor

BLOCK = 128
"""Number of values with a common scale."""

_GROUP = 16
_SCALES = 4 * _GROUP  # bytes

_INT4: torch.dtype = vars(torch)["int4"]  # missing in torch's type stubs
BITS = {torch.int8: 8, _INT4: 4}
"""Bits of a code, by the wire dtype."""

_GROUPS_AT_ONCE = 128
"""Number of groups that are converted at a time on a CPU; a few copies of them fit into a core's cache."""


def blocks_of(numel: int) -> int:
    """Return the number of blocks of a tensor with ``numel`` elements."""
    return -(-numel // BLOCK)


def group_bytes(wire_dtype: torch.dtype) -> int:
    """Return the size of a group."""
    return _SCALES + _GROUP * BLOCK * BITS[wire_dtype] // 8


def bytes_of(blocks: int, wire_dtype: torch.dtype) -> int:
    """Return the size of ``blocks`` blocks, in whole groups."""
    return -(-blocks // _GROUP) * group_bytes(wire_dtype)


class BlockedTensors:
    """Converts tensors to blocks and back, a few groups at a time.

    Args:
        shapes: shapes of the tensors, in the order of the blocks.
        dtype: dtype of the values, float32 or wider.
        wire_dtype: see :data:`BITS`.
        device: device of the tensors and the blocks.
    """

    def __init__(
        self, shapes: Sequence[torch.Size], dtype: torch.dtype, wire_dtype: torch.dtype, device: torch.device
    ) -> None:
        self._wire_dtype = wire_dtype
        sizes = [shape.numel() for shape in shapes]
        groups = -(-sum(map(blocks_of, sizes)) // _GROUP)
        self._count = min(groups, _GROUPS_AT_ONCE) if device.type == "cpu" else groups
        self._values, *self._scratch = torch.empty(3, self._count, _GROUP, BLOCK, dtype=dtype, device=device)
        self._parts = self._divide(sizes, groups)

    def _divide(self, sizes: Sequence[int], groups: int) -> list[_Part]:
        """Return which elements of which tensors are in each successive part of ``self._count`` groups."""
        most, flat = self._count * _GROUP * BLOCK, self._values.view(-1)
        parts = [_Part() for _ in range(0, groups, max(1, self._count))]
        position = 0  # in the sequence of all blocks' values
        for index, size in enumerate(sizes):
            start = 0
            while start < size:
                number, offset = divmod(position + start, most)
                stop = min(size, start + most - offset)
                parts[number].pieces.append((index, start, stop))
                parts[number].views.append(flat[offset : offset + stop - start])
                start = stop
            position += blocks_of(size) * BLOCK
        for part in parts:
            part.is_full = sum(view.numel() for view in part.views) == most
        return parts

    def write(self, tensors: list[Tensor], blocks: Tensor, origin: list[Tensor] | None = None) -> None:
        """Write ``tensors``, or their differences to ``origin``, to ``blocks`` (1-D, uint8)."""
        flat = [tensor.reshape(-1) for tensor in tensors]
        origins = None if origin is None else [tensor.reshape(-1) for tensor in origin]
        for part, groups in self._with_groups(blocks):
            values = self._values[: len(groups)]
            sources = part.of(flat)
            if origins is None and sources[0].numel() == values.numel() and sources[0].dtype == values.dtype:
                values = sources[0].view_as(values)  # the middle of a large tensor needs no copy
            else:
                if not part.is_full:
                    values.zero_()
                torch._foreach_copy_(part.views, sources)
            if origins is not None:
                torch._foreach_sub_(part.views, part.of(origins))
            _write(values, groups, BITS[self._wire_dtype], self._scratch[0][: len(groups)])

    def read(self, blocks: Tensor, tensors: list[Tensor]) -> None:
        """Read ``tensors`` from ``blocks`` (1-D, uint8)."""
        with _flattened(tensors) as flat:
            for part, groups in self._with_groups(blocks):
                _read(groups, self._values[: len(groups)], BITS[self._wire_dtype])
                torch._foreach_copy_(part.of(flat), part.views)

    def pieces(self, blocks: Tensor) -> Iterator[tuple[int, slice, Tensor]]:
        """Yield the values in ``blocks`` (1-D, uint8) piece by piece, without the memory for all of them.

        Yields:
            The index of a tensor, a range of its elements, and their values, which later pieces overwrite.
        """
        for part, groups in self._with_groups(blocks):
            _read(groups, self._values[: len(groups)], BITS[self._wire_dtype])
            for (index, start, stop), values in zip(part.pieces, part.views, strict=True):
                yield index, slice(start, stop), values

    def mix(self, tensors: list[Tensor], own: Tensor, received: Sequence[Tensor], weight: float) -> None:
        """Subtract weight · Σ_k (own − received_k) from ``tensors``; the snapshots are blocks (1-D, uint8)."""
        others = [_groups(snapshot, self._wire_dtype).split(self._count) for snapshot in received]
        with _flattened(tensors) as flat:
            for (part, groups), *theirs in zip(self._with_groups(own), *others, strict=True):
                moves, mine, other = (values[: len(groups)] for values in (self._values, *self._scratch))
                _read(groups, mine, BITS[self._wire_dtype])
                for number, snapshot in enumerate(theirs):
                    _read(snapshot, other, BITS[self._wire_dtype])
                    if number == 0:
                        torch.sub(mine, other, out=moves)
                    else:
                        moves += mine - other  # rounded before it is added, so that the partner adds the negative
                torch._foreach_add_(part.of(flat), part.views, alpha=-weight)

    def _with_groups(self, blocks: Tensor) -> Iterator[tuple[_Part, Tensor]]:
        return zip(self._parts, _groups(blocks, self._wire_dtype).split(self._count), strict=True)


@contextmanager
def _flattened(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Return a 1-D view of each tensor, or of a copy that is written back at the end if it is not contiguous."""
    contiguous = [tensor.contiguous() for tensor in tensors]
    yield [tensor.view(-1) for tensor in contiguous]
    for tensor, copy in zip(tensors, contiguous, strict=True):
        if copy is not tensor:
            tensor.copy_(copy)


@dataclass
class _Part:
    """Some groups of blocks that are converted together.

    Attributes:
        pieces: for each piece of a tensor in these groups, index of the tensor, first and last element.
        views: the pieces' places among the values of the groups.
        is_full: whether the groups have no other values, which must be 0.
    """

    pieces: list[tuple[int, int, int]] = field(default_factory=list)
    views: list[Tensor] = field(default_factory=list)
    is_full: bool = False

    def of(self, flat: Sequence[Tensor]) -> list[Tensor]:
        """Return the pieces of ``flat`` (each 1-D)."""
        return [flat[index][start:stop] for index, start, stop in self.pieces]


def scales(blocks: Tensor, wire_dtype: torch.dtype) -> Tensor:
    """Return the scales in ``blocks`` (1-D, uint8) as a view, shape (groups, 16)."""
    return _scales(_groups(blocks, wire_dtype))


def mean(pieces: Sequence[Tensor], out: Tensor, wire_dtype: torch.dtype, dtype: torch.dtype) -> bool:
    """Write the mean of several pieces (1-D, uint8, whole groups) to ``out``, summed in their order in ``dtype``.

    Returns:
        Whether it is finite.
    """
    bits = BITS[wire_dtype]
    count = _GROUPS_AT_ONCE if out.device.type == "cpu" else max(1, out.numel())
    sources = [_groups(piece, wire_dtype).split(count) for piece in pieces]
    targets = _groups(out, wire_dtype).split(count)
    scratch = torch.empty(2, len(targets[0]), _GROUP, BLOCK, dtype=dtype, device=out.device)
    for target, *groups in zip(targets, *sources, strict=True):
        total, term = scratch[:, : len(target)]
        _read(groups[0], total, bits)
        for others in groups[1:]:
            _read(others, term, bits)
            total += term
        _write(total.div_(len(groups)), target, bits, term)
    return bool(torch.isfinite(scales(out, wire_dtype)).all())


def _groups(blocks: Tensor, wire_dtype: torch.dtype) -> Tensor:
    return blocks.view(-1, group_bytes(wire_dtype))


def _scales(groups: Tensor) -> Tensor:
    return groups[:, :_SCALES].view(torch.float32)


def _codes(groups: Tensor) -> Tensor:
    return groups[:, _SCALES:].view(torch.int8).unflatten(1, (_GROUP, -1))


def _write(values: Tensor, groups: Tensor, bits: int, scratch: Tensor) -> None:
    """Write ``values``, shape (groups, 16, 128), to ``groups`` (2-D, uint8); ``scratch`` is overwritten."""
    scale = _scales(groups)
    scale.copy_(torch.abs(values, out=scratch).amax(dim=2).div_(2 ** (bits - 1) - 1))
    divisor = torch.where(scale == 0, 1, scale)  # a block of zeros
    codes = torch.div(values, divisor.unsqueeze(2), out=scratch).round_()
    if bits == 4:
        low, high = codes.to(torch.int8).chunk(2, dim=2)
        torch.add(low & 15, high, alpha=16, out=_codes(groups))
    else:
        _codes(groups).copy_(codes)


def _read(groups: Tensor, values: Tensor, bits: int) -> None:
    """Read ``values``, shape (groups, 16, 128), from ``groups`` (2-D, uint8)."""
    codes, scale = _codes(groups), _scales(groups).unsqueeze(2).to(values.dtype)
    if bits == 4:
        low, high = values.chunk(2, dim=2)
        low.copy_((codes * 16) >> 4)
        high.copy_(codes >> 4)
    else:
        values.copy_(codes)
    values.mul_(scale)  # a product of two dtypes would allocate a converted copy
