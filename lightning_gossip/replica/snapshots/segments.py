"""The sections of a flat buffer. Each holds all tensors of one dtype, encoded by one codec.

There are two kinds. The payload of a :class:`PlainSegment` is an array of numbers, so all arithmetic works on views of
it. That of an :class:`~.blocks.EncodedSegment` is decoded in chunks. A *payload* is a segment's part of a buffer, 1-D.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import inf
from typing import override

import torch
from torch import Tensor
from torch.linalg import vector_norm

from lightning_gossip.compression.codec import Codec
from lightning_gossip.replica.snapshots.chunks import HOST, Batch, Chunks, copy_all, copy_one, stretch_size
from lightning_gossip.replica.tensors import are_finite, wide
from lightning_gossip.rules import mixing
from lightning_gossip.rules.stretches import Stretch, stretches, strided

Named = Mapping[str, Tensor]

Scratch = Callable[[torch.dtype, torch.device], Tensor]
"""Returns a buffer for differences; see :func:`~lightning_gossip.rules.mixing.chunks_of`."""

AddPayload = Callable[[Tensor, float], None]
"""Adds the current chunk of a payload, times a weight, to the totals of :meth:`Segment.totals`."""


@dataclass(frozen=True)
class FlatValues:
    """Unrounded values of a layout's tensors, at the positions where its codec reads them.

    Attributes:
        by_dtype: for the dtype of each segment, a 1-D tensor with ``padded_numel`` elements.
    """

    by_dtype: Mapping[torch.dtype, Tensor]

    def at(self, stretch: Stretch) -> Tensor:
        """Return a view of a stretch, 1-D."""
        return self.by_dtype[stretch.dtype][stretch.where]


class Segment(ABC):
    """The position and the format of the tensors of one dtype in a flat buffer.

    Args:
        dtype: dtype of the tensors.
        codec: encodes them.
        shapes: shapes of the tensors by name, in the order of the buffer.
        start: offset in bytes.

    Attributes:
        offsets: the position of each tensor among the values that the codec reads.
        padded_numel: the number of these values. Each tensor starts a block, and the last frame is complete.
    """

    def __init__(self, dtype: torch.dtype, codec: Codec, shapes: Mapping[str, torch.Size], start: int) -> None:
        self.dtype = dtype
        self.codec = codec
        self.shapes = shapes
        self.start = start
        self.names = tuple(shapes)
        self.sizes = [shape.numel() for shape in shapes.values()]
        self.numel = sum(self.sizes)
        self.nbytes = codec.payload_bytes(*self.sizes)
        self.payload_dtype = codec.view_dtype or torch.uint8
        padded = [size + -size % codec.block_size for size in self.sizes]
        *self.offsets, end = accumulate(padded, initial=0)
        self.padded_numel = end + -end % codec.frame_size
        self._cuts: dict[tuple[int, frozenset[str]], list[Stretch]] = {}

    def stored_description(self) -> str:
        """Return the text whose hash identifies the layout in checkpoints. Any change to it breaks resuming."""
        return (
            f"(Segment(dtype={self.dtype}, wire_dtype={self.codec.format_name}, names={self.names!r},"
            f" start={self.start}, numel={self.numel}), {[tuple(shape) for shape in self.shapes.values()]})"
        )

    def of(self, storage: Tensor) -> Tensor:
        """Return this segment's payload in ``storage`` (1-D, uint8), as a view of ``payload_dtype``."""
        return storage[self.start : self.start + self.nbytes].view(self.payload_dtype)

    def cut(self, most: int, uncut: frozenset[str] = frozenset()) -> Sequence[Stretch]:
        """Return stretches of up to ``most`` elements, whole frames, in which the tensors ``uncut`` stay whole."""
        if (most, uncut) not in self._cuts:
            like = {name: torch.empty(shape, dtype=self.dtype, device="meta") for name, shape in self.shapes.items()}
            frame = self.codec.frame_size if self.codec.view_dtype is None else 0
            self._cuts[most, uncut] = stretches(like, most, uncut, self.codec.block_size, frame)
        return self._cuts[most, uncut]

    @abstractmethod
    def views(self, payload: Tensor) -> dict[str, Tensor]:
        """Return views of the tensors in ``payload`` by name; none if they must be decoded."""

    @abstractmethod
    def stretches(self, device: torch.device) -> Sequence[Stretch]:
        """Return the ranges of the values that ``device`` processes at a time."""

    @abstractmethod
    def pack(self, values: Named | FlatValues, anchor: FlatValues | None, payload: Tensor, views: Named) -> None:
        """Encode ``values`` to ``payload``, which has these :meth:`views`. Plain segments ignore the ``anchor``."""

    @abstractmethod
    def chunks(
        self, payload: Tensor, views: Named, device: torch.device, fills: bool
    ) -> Iterator[tuple[Batch, list[Tensor]]]:
        """Yield the values on ``device`` in chunks; see :meth:`~.flat.FlatBuffer.chunks`."""

    @abstractmethod
    def totals(self, device: torch.device) -> Iterator[tuple[Batch, list[Tensor], AddPayload]]:
        """Yield each chunk with zeroed totals for it, float32 or wider, and a function that adds a payload to them."""

    @abstractmethod
    def is_finite(self, payload: Tensor, device: torch.device = HOST) -> bool:
        """Return whether all values are finite in a payload, or in whole frames of it; ``device`` may read it."""

    @abstractmethod
    def chunks_to_mix(
        self, tensors: Named, own: Tensor, received: Sequence[Tensor], scratch: Scratch
    ) -> Iterator[mixing.Chunk]:
        """Yield chunks of ``tensors`` with the values of the payloads."""

    @abstractmethod
    def mean(self, terms: Sequence[Tensor], weights: Sequence[int], out: Tensor, device: torch.device) -> None:
        """Encode the weighted mean of ``terms``, summed in order in float32 or wider.

        There are at least two terms. They and ``out`` are whole frames on one device.
        """

    def is_finite_mean(self, mean: Tensor) -> bool:
        """Return whether the result of one call of :meth:`mean` on the host is finite."""
        return self.is_finite(mean)


class PlainSegment(Segment):
    """A segment of ordinary numbers, in the tensors' dtype or cast to a narrower one."""

    @override
    def stretches(self, device: torch.device) -> Sequence[Stretch]:
        return self.cut(stretch_size(device))

    @override
    def views(self, payload: Tensor) -> dict[str, Tensor]:
        parts = zip(self.shapes.items(), payload.split(self.sizes), strict=True)
        return {name: part.view(shape) for (name, shape), part in parts}

    @override
    def pack(self, values: Named | FlatValues, anchor: FlatValues | None, payload: Tensor, views: Named) -> None:
        if isinstance(values, FlatValues):
            copy_one(payload, values.by_dtype[self.dtype])
        else:
            copy_all(views, values)

    @override
    def chunks(
        self, payload: Tensor, views: Named, device: torch.device, fills: bool
    ) -> Iterator[tuple[Batch, list[Tensor]]]:
        for stretch in self.stretches(device):
            batch = stretch.batch
            with Chunks(device) as chunks:
                yield batch, chunks.changed_all(views, batch, reads=False) if fills else chunks.read_all(views, batch)

    @override
    def totals(self, device: torch.device) -> Iterator[tuple[Batch, list[Tensor], AddPayload]]:
        def add(payload: Tensor, weight: float) -> None:
            total.add_(Chunks(device).read(payload, stretch.where).to(total.dtype) * weight)

        for stretch in self.stretches(device):
            total = torch.zeros(stretch.numel, dtype=wide(self.dtype), device=device)
            yield stretch.batch, stretch.split(total), add

    @override
    def is_finite(self, payload: Tensor, device: torch.device = HOST) -> bool:
        if not payload.is_cpu or device == HOST:
            return are_finite([payload])
        chunks = payload.split(stretch_size(device))  # one core would take ten times as long as the bus
        return are_finite([vector_norm(chunk.to(device, non_blocking=True), inf) for chunk in chunks])

    @override
    def chunks_to_mix(
        self, tensors: Named, own: Tensor, received: Sequence[Tensor], scratch: Scratch
    ) -> Iterator[mixing.Chunk]:
        room = scratch(self.dtype, tensors[self.names[0]].device)
        cut = self.cut(room.numel(), uncut=strided(tensors))
        return mixing.chunks_of(tensors, cut, own, received, room, Chunks(room.device).read)

    @override
    def mean(self, terms: Sequence[Tensor], weights: Sequence[int], out: Tensor, device: torch.device) -> None:
        """Sum where the terms are. For those on the host, that is faster than copying them to ``device``.

        There, each chunk is checked while it is in the cache. A non-finite mean gets NaN as its first element, so that
        receivers only need to look at that one.
        """
        dtype = wide(self.dtype)
        size = mixing.CHUNK if out.is_cpu else stretch_size(device)
        finite = True
        for target, first, *others in zip(*[each.split(size) for each in (out, *terms)], strict=True):
            total = target.copy_(first) if target.dtype == dtype else first.to(dtype)
            if weights[0] != 1:
                total *= weights[0]
            for other, weight in zip(others, weights[1:], strict=True):
                total.add_(other, alpha=weight)
            target.copy_(total.div_(sum(weights)))
            if out.is_cpu:
                finite = finite and mixing.is_finite(total)
        if not finite:
            out[0] = float("nan")

    @override
    def is_finite_mean(self, mean: Tensor) -> bool:
        return mixing.is_finite(mean[:1])
