"""Applies a block-wise codec to many tensors, one chunk at a time, so that the device never holds them all decoded.

Each tensor starts a new block, and its last block is padded with zeros. Tensors and payloads may be in host memory.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import override

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.chunks import HOST, Batch, Chunks, borrowed, chunk_size, stretch_size
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.snapshots.segments import AddPayload, FlatValues, Named, Scratch, Segment
from lightning_gossip.replica.tensors import wide
from lightning_gossip.rules import mixing
from lightning_gossip.rules.stretches import Stretch


class EncodedSegment(Segment):
    """A segment whose payload must be decoded."""

    @override
    def views(self, payload: Tensor) -> dict[str, Tensor]:
        return {}

    @override
    def stretches(self, device: torch.device) -> Sequence[Stretch]:
        return self.cut(self._frames_at_once(device) * self.codec.frame_size)

    @override
    def pack(self, values: Named | FlatValues, anchor: FlatValues | None, payload: Tensor, views: Named) -> None:
        first = values.by_dtype[self.dtype] if isinstance(values, FlatValues) else values[self.names[0]]
        device = first.device if payload.device == HOST else payload.device  # the CPU only if both are on the host
        for stretch, (room, scratch) in self._with_buffers(2, device):
            chunk = self._to_encode(values, anchor, stretch, room.view(-1))
            self._encode(chunk.view_as(room), payload, self._bytes_of(stretch), scratch)

    def _to_encode(
        self, values: Named | FlatValues, anchor: FlatValues | None, stretch: Stretch, room: Tensor
    ) -> Tensor:
        """Return a stretch of ``values`` minus ``anchor``, with zeros as padding; in ``room`` if it needs a copy."""
        chunks = Chunks(room.device)
        if isinstance(values, FlatValues):
            chunk = chunks.read(values.by_dtype[self.dtype], stretch.where)
        else:
            chunk = chunks.gathered(values, stretch, room)
        # the padding of an outer state follows the mixing, and a codec need not decode it as zeros
        needs_clearing = isinstance(values, FlatValues) and bool(stretch.gaps)
        if chunk.dtype != room.dtype or (needs_clearing and anchor is None):
            chunk = room.copy_(chunk)
        if anchor is not None:
            chunk = torch.sub(chunk, chunks.read(anchor.by_dtype[self.dtype], stretch.where), out=room)
        if needs_clearing:
            stretch.clear_gaps(chunk)
        return chunk

    @override
    def chunks(
        self, payload: Tensor, views: Named, device: torch.device, fills: bool
    ) -> Iterator[tuple[Batch, list[Tensor]]]:
        if fills:
            for stretch, (values, scratch) in self._with_buffers(2, device):
                stretch.clear_gaps(values.view(-1))
                yield stretch.batch, stretch.split(values)
                self._encode(values, payload, self._bytes_of(stretch), scratch)
        else:
            for stretch, (values,) in self._with_buffers(1, device):
                self._decode(payload, self._bytes_of(stretch), values)
                yield stretch.batch, stretch.split(values)

    @override
    def totals(self, device: torch.device) -> Iterator[tuple[Batch, list[Tensor], AddPayload]]:
        def add(where: slice, total: Tensor, scratch: Tensor, payload: Tensor, weight: float) -> None:
            self.codec.add_to(total, Chunks(device).read(payload, where).view(len(total), -1), weight, scratch)

        for stretch, (total, scratch) in self._with_buffers(2, device):
            yield stretch.batch, stretch.split(total.zero_()), partial(add, self._bytes_of(stretch), total, scratch)

    @override
    def is_finite(self, payload: Tensor, device: torch.device = HOST) -> bool:
        return self.codec.is_finite(payload.view(-1, self.codec.nbytes()))

    @override
    def chunks_to_mix(
        self, tensors: Named, own: Tensor, received: Sequence[Tensor], scratch: Scratch
    ) -> Iterator[mixing.Chunk]:
        device = tensors[self.names[0]].device
        for stretch, (difference, mine, other) in self._with_buffers(3, device):
            where = self._bytes_of(stretch)
            self._decode(own, where, mine)
            theirs = (self._decode(payload, where, other) for payload in received)  # one at a time
            with Chunks(device) as chunks:
                theta = chunks.pieces(tensors, stretch, changed=True)
                yield mixing.Chunk(stretch, theta, mine, theirs, difference)

    @override
    def mean(self, terms: Sequence[Tensor], weights: Sequence[int], out: Tensor, device: torch.device) -> None:
        nbytes = self.codec.nbytes()
        frames = len(out) // nbytes
        at_once = self._frames_at_once(device)
        with overlapped():
            shape = 2, min(frames, at_once), self.codec.frame_size
            buffers = torch.empty(shape, dtype=wide(self.dtype), device=device)
            for first in range(0, frames, at_once):
                where = slice(first * nbytes, (first + at_once) * nbytes)
                total, values = buffers[:, : frames - first]
                self._decode(terms[0], where, total)
                if weights[0] != 1:
                    total *= weights[0]
                for term, weight in zip(terms[1:], weights[1:], strict=True):
                    total.add_(self._decode(term, where, values), alpha=weight)
                self._encode(total.div_(sum(weights)), out, where, values)

    def _encode(self, values: Tensor, payload: Tensor, where: slice, scratch: Tensor) -> None:
        with Chunks(values.device) as chunks:
            self.codec.encode_into(values, chunks.overwritten(payload, where).view(len(values), -1), scratch)

    def _decode(self, payload: Tensor, where: slice, values: Tensor) -> Tensor:
        self.codec.decode_into(Chunks(values.device).read(payload, where).view(len(values), -1), values)
        return values

    def _frames_at_once(self, device: torch.device) -> int:
        # a random codec has a generator for each chunk, and a resumed run must draw the same numbers
        size = chunk_size(device) if self.codec.needs_generator else stretch_size(device)
        return max(1, size // self.codec.frame_size)

    def _bytes_of(self, stretch: Stretch) -> slice:
        """Return the range of a stretch's frames in the payload."""
        first = stretch.where.start // self.codec.frame_size
        last = stretch.where.stop // self.codec.frame_size
        return slice(first * self.codec.nbytes(), last * self.codec.nbytes())

    def _with_buffers(self, count: int, device: torch.device) -> Iterator[tuple[Stretch, Sequence[Tensor]]]:
        """Yield each stretch with ``count`` buffers for its frames, which the next stretch reuses."""
        stretches = self.stretches(device)
        frame_size = self.codec.frame_size
        most = stretches[0].numel // frame_size
        with borrowed((count, most, frame_size), wide(self.dtype), device) as stack:
            buffers = stack.unbind()
            for stretch in stretches:
                frames = stretch.numel // frame_size
                yield stretch, buffers if frames == most else [values[:frames] for values in buffers]
