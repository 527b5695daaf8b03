"""Cuts many tensors into chunks of a bounded size, and maps a chunk to its place in one flat tensor."""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_gossip.rules.moves import Places

_MANY = 32
"""Number of pieces from which a call for each takes longer than another pass over a chunk."""


class Piece(NamedTuple):
    """The elements of one tensor within a :class:`Stretch`.

    Attributes:
        name: the name or index of the tensor.
        elements: their range in the tensor, in row-major order.
        offset: the position of the first one in the stretch.
        whole: the shape of the tensor, of which the piece may be a part.
    """

    name: Any
    elements: slice
    offset: int
    whole: torch.Size

    @property
    def numel(self) -> int:
        """Number of elements."""
        return int(self.elements.stop - self.elements.start)

    @property
    def is_cut(self) -> bool:
        """Whether other stretches hold a part of the tensor."""
        return self.numel < self.whole.numel()


@dataclass(frozen=True)
class Stretch:
    """A range of a flat tensor that holds many tensors of one dtype, perhaps with padding between them.

    A layout keeps its stretches, so that a round does not work out the place of each tensor again.

    Attributes:
        dtype: dtype of the tensors.
        where: the range in the flat tensor.
        pieces: what it holds, in ascending order.
    """

    dtype: torch.dtype
    where: slice
    pieces: Sequence[Piece]

    @cached_property
    def numel(self) -> int:
        """Number of elements, with the padding."""
        return int(self.where.stop - self.where.start)

    @property
    def has_many_pieces(self) -> bool:
        """Whether it is faster to work on the whole stretch than on each piece, even if that takes a copy."""
        return len(self.pieces) >= _MANY

    @cached_property
    def names(self) -> list[Any]:
        """The names of the pieces' tensors."""
        return [piece.name for piece in self.pieces]

    @cached_property
    def batch(self) -> Places:
        """Where the pieces lie in their tensors."""
        return [(piece.name, piece.elements) for piece in self.pieces]

    @cached_property
    def shapes(self) -> list[tuple[int, ...]]:
        """The shapes of the pieces: 1-D for a part of a tensor."""
        return [(piece.numel,) if piece.is_cut else tuple(piece.whole) for piece in self.pieces]

    @cached_property
    def gaps(self) -> list[slice]:
        """The ranges of the stretch that belong to no piece."""
        starts = [0, *(piece.offset + piece.numel for piece in self.pieces)]
        stops = [*self._offsets, self.numel]
        return [slice(start, stop) for start, stop in zip(starts, stops, strict=True) if start < stop]

    def of(self, tensors: Mapping[Any, Tensor]) -> list[Tensor]:
        """Return the pieces of ``tensors``, with :attr:`shapes`. A tensor that is cut must be contiguous."""
        pieces = [tensors[name] for name in self.names]
        for index, elements in self._cut_pieces.items():
            pieces[index] = pieces[index].view(-1)[elements]
        return pieces

    def views(self, values: Tensor) -> list[Tensor]:
        """Return views of the pieces, with :attr:`shapes`, in the contiguous ``values`` of this stretch."""
        first = int(values.storage_offset())
        offsets = [first + offset for offset in self._offsets]
        return list(map(values.as_strided, self.shapes, self._strides, offsets, strict=True))

    def split(self, values: Tensor) -> list[Tensor]:
        """As :meth:`views`, but 1-D."""
        return list(values.view(-1).split_with_sizes(self._lengths)[1::2])

    def clear_gaps(self, values: Tensor) -> None:
        """Zero the :attr:`gaps` in the ``values`` of this stretch, 1-D."""
        if self.gaps:
            torch._foreach_zero_([values[gap] for gap in self.gaps])

    def without(self, names: frozenset[Any]) -> Stretch:
        """Return the same range without the pieces of these tensors."""
        if not names or names.isdisjoint(self.names):
            return self
        return replace(self, pieces=[piece for piece in self.pieces if piece.name not in names])

    def runs(self, without: frozenset[Any]) -> list[slice]:
        """Return the longest ranges of the stretch that hold nothing of these tensors."""
        runs = []
        start = 0
        if without:
            stops = [*self._offsets[1:], self.numel]
            for piece, stop in zip(self.pieces, stops, strict=True):
                if piece.name in without:
                    runs.append(slice(start, piece.offset))
                    start = stop
        runs.append(slice(start, self.numel))
        return [run for run in runs if run.start < run.stop]

    @cached_property
    def _cut_pieces(self) -> dict[int, slice]:
        return {index: piece.elements for index, piece in enumerate(self.pieces) if piece.is_cut}

    @cached_property
    def _offsets(self) -> list[int]:
        return [piece.offset for piece in self.pieces]

    @cached_property
    def _lengths(self) -> list[int]:
        """The lengths of the padding and of the pieces, alternating."""
        bounds = [bound for piece in self.pieces for bound in (piece.offset, piece.offset + piece.numel)]
        return [stop - start for start, stop in pairwise([0, *bounds, self.numel])]

    @cached_property
    def _strides(self) -> list[tuple[int, ...]]:
        return [tuple(prod(shape[dim + 1 :]) for dim in range(len(shape))) for shape in self.shapes]


def stretches(
    tensors: Mapping[Any, Tensor], most: int, uncut: Container[Any] = (), block: int = 1, frame: int = 0
) -> list[Stretch]:
    """Cut tensors that follow each other in a flat tensor into stretches of up to ``most`` elements.

    Args:
        tensors: tensors of one dtype; only their shapes are read.
        most: a multiple of ``frame``.
        uncut: names of tensors that stay whole, so that their stretch may be larger.
        block: each tensor starts at a multiple of this number of elements.
        frame: each stretch ends at a multiple of this number. With 0, it ends before a tensor that does not
            fit, so that small tensors stay whole.
    """

    found: list[Stretch] = []
    pieces: list[Piece] = []
    begin = position = 0

    def end_at(end: int) -> None:
        nonlocal begin, pieces
        found.append(Stretch(tensors[pieces[0].name].dtype, slice(begin, end), pieces))
        begin = end
        pieces = []

    for name, tensor in tensors.items():
        numel = tensor.numel()
        if not frame and pieces and numel and position + numel > begin + most:
            end_at(position)
        start = 0
        while start < numel:
            if pieces and position + start >= begin + most:
                end_at(position + start)
            offset = position + start - begin
            stop = numel if name in uncut else min(numel, start + most - offset)
            pieces.append(Piece(name, slice(start, stop), offset, tensor.shape))
            start = stop
        position += numel + -numel % block
    if pieces:
        end_at(position + -position % max(frame, 1))
    return found


def batches(tensors: Mapping[Any, Tensor], most: int) -> list[Places]:
    """Return the chunks of ``tensors`` in batches of up to ``most`` elements, each with a tensor at most once."""
    return [stretch.batch for stretch in stretches(tensors, most)]


def strided(tensors: Mapping[Any, Tensor]) -> frozenset[Any]:
    """Return the names of the tensors that are not contiguous, so that a part of them is no view."""
    return frozenset(name for name, tensor in tensors.items() if not tensor.is_contiguous())
