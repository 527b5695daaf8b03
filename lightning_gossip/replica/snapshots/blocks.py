"""Applies a block-wise codec to many tensors, one chunk at a time, so that the device never holds them all decoded.

Each tensor starts a new block, and its last block is padded with zeros. Tensors and payloads may be in host memory.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from typing import override

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec
from lightning_gossip.replica.snapshots.chunks import HOST, Batch, Chunks, beside_training, borrowed, chunk_size
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.snapshots.segments import AddPayload, Named, Scratch, Segment
from lightning_gossip.replica.snapshots.uploads import Uploads
from lightning_gossip.replica.tensors import wide
from lightning_gossip.rules import mixing


class EncodedSegment(Segment):
    """A segment whose payload must be decoded."""

    def __init__(self, dtype: torch.dtype, codec: Codec, shapes: Mapping[str, torch.Size], start: int) -> None:
        super().__init__(dtype, codec, shapes, start)
        self._chunks: dict[torch.device, list[_Chunk]] = {}

    @override
    def views(self, payload: Tensor) -> dict[str, Tensor]:
        return {}

    @override
    def pack(self, tensors: Named, anchor: Named | None, payload: Tensor, views: Named) -> None:
        # the CPU encodes only if both are on the host
        device = tensors[self.names[0]].device if payload.device == HOST else payload.device
        for chunk, (values, scratch) in self._with_buffers(2, device):
            sources = Chunks(device).read_all(tensors, chunk.batch)
            if not anchor and sources[0].numel() == values.numel() and sources[0].dtype == values.dtype:
                values = sources[0].view_as(values)  # the middle of a large tensor needs no copy
            else:
                places = chunk.to_fill(values)
                torch._foreach_copy_(places, sources)
                if anchor:
                    torch._foreach_sub_(places, Chunks(device).read_all(anchor, chunk.batch))
            self._encode(values, payload, chunk.where, scratch)

    @override
    def chunks(
        self, payload: Tensor, views: Named, device: torch.device, fills: bool
    ) -> Iterator[tuple[Batch, list[Tensor]]]:
        if fills:
            for chunk, (values, scratch) in self._with_buffers(2, device):
                yield chunk.batch, chunk.to_fill(values)
                self._encode(values, payload, chunk.where, scratch)
        else:
            for chunk, (values,) in self._with_buffers(1, device):
                self._decode(payload, chunk.where, values)
                yield chunk.batch, chunk.views(values)

    @override
    def totals(self, device: torch.device) -> Iterator[tuple[Batch, list[Tensor], AddPayload]]:
        def add(where: slice, total: Tensor, scratch: Tensor, payload: Tensor, weight: float) -> None:
            self.codec.add_to(total, Chunks(device).read(payload, where).view(len(total), -1), weight, scratch)

        for chunk, (total, scratch) in self._with_buffers(2, device):
            yield chunk.batch, chunk.views(total.zero_()), partial(add, chunk.where, total, scratch)

    @override
    def is_finite(self, payload: Tensor) -> bool:
        return self.codec.is_finite(payload.view(-1, self.codec.nbytes()))

    @override
    def chunks_to_mix(
        self, tensors: Named, own: Tensor, received: Sequence[Tensor], scratch: Scratch
    ) -> Iterator[mixing.Chunk]:
        device = tensors[self.names[0]].device

        def decoded(payload: Tensor, values: Tensor) -> Tensor:
            self.codec.decode_into(uploads.fetch(payload).view(len(values), -1), values)
            return values

        with Uploads(device) as uploads:
            for chunk, (difference, mine, other) in self._with_buffers(3, device):
                decoded(own[chunk.where], mine)
                theirs = (decoded(payload[chunk.where], other) for payload in received)  # one at a time
                with Chunks(device) as chunks:
                    theta = chunks.changed_all(tensors, chunk.batch)
                    yield mixing.Chunk(theta, chunk.batch, mine, theirs, difference, chunk.views, is_checked=True)

    @override
    def mean(self, terms: Sequence[Tensor], out: Tensor, device: torch.device) -> None:
        nbytes = self.codec.nbytes()
        frames = len(out) // nbytes
        at_once = self._frames_at_once(device)
        with beside_training(device), overlapped():
            shape = 2, min(frames, at_once), self.codec.frame_size
            buffers = torch.empty(shape, dtype=wide(self.dtype), device=device)
            for first in range(0, frames, at_once):
                where = slice(first * nbytes, (first + at_once) * nbytes)
                total, values = buffers[:, : frames - first]
                self._decode(terms[0], where, total)
                for term in terms[1:]:
                    self._decode(term, where, values)
                    total += values
                self._encode(total.div_(len(terms)), out, where, values)

    def _encode(self, values: Tensor, payload: Tensor, where: slice, scratch: Tensor) -> None:
        with Chunks(values.device) as chunks:
            self.codec.encode_into(values, chunks.overwritten(payload, where).view(len(values), -1), scratch)

    def _decode(self, payload: Tensor, where: slice, values: Tensor) -> Tensor:
        self.codec.decode_into(Chunks(values.device).read(payload, where).view(len(values), -1), values)
        return values

    def _frames_at_once(self, device: torch.device) -> int:
        return max(1, chunk_size(device) // self.codec.frame_size)

    def _with_buffers(self, count: int, device: torch.device) -> Iterator[tuple[_Chunk, Sequence[Tensor]]]:
        """Yield each chunk with ``count`` buffers for its values, which the next chunk reuses."""
        if device not in self._chunks:
            self._chunks[device] = self._divide(self._frames_at_once(device))
        most = self._chunks[device][0].frames
        with borrowed((count, most, self.codec.frame_size), wide(self.dtype), device) as stack:
            buffers = stack.unbind()
            for chunk in self._chunks[device]:
                yield chunk, buffers if chunk.frames == most else [values[: chunk.frames] for values in buffers]

    def _divide(self, at_once: int) -> list[_Chunk]:
        """Divide the tensors into chunks of ``at_once`` frames."""
        block = self.codec.block_size
        nbytes = self.codec.nbytes()
        frames = self.nbytes // nbytes
        most = at_once * self.codec.frame_size
        ends = [(first, min(first + at_once, frames)) for first in range(0, frames, at_once)]
        chunks = [_Chunk(last - first, slice(first * nbytes, last * nbytes)) for first, last in ends]
        position = 0  # among the values of all blocks
        for name, size in zip(self.names, self.sizes, strict=True):
            start = 0
            while start < size:
                number, offset = divmod(position + start, most)
                stop = min(size, start + most - offset)
                chunks[number].batch.append((name, slice(start, stop)))
                chunks[number].lengths += stop - start, -(stop - start) % block
                start = stop
            position += size + -size % block
        chunks[-1].lengths[-1] += frames * self.codec.frame_size - position
        return chunks


@dataclass
class _Chunk:
    """Frames that are encoded together.

    Attributes:
        frames: number of frames.
        where: their bytes in the payload.
        batch: the name and the range of elements of each tensor in these frames.
        lengths: number of values of each range and of the padding behind it, alternating.
    """

    frames: int
    where: slice
    batch: list[tuple[str, slice]] = field(default_factory=list)
    lengths: list[int] = field(default_factory=list)

    def views(self, values: Tensor) -> list[Tensor]:
        """Return a view of each tensor's range within the ``values`` of the frames."""
        return list(values.view(-1).split_with_sizes(self.lengths)[::2])

    def to_fill(self, values: Tensor) -> list[Tensor]:
        """Return :meth:`views`, and set the padding to 0."""
        places = values.view(-1).split_with_sizes(self.lengths)
        for padding in compress(places[1::2], self.lengths[1::2]):
            padding.zero_()
        return list(places[::2])
