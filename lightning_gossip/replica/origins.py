"""Copies of weights that follow an exchange's moves, so that θ − origin is the replica's own update.

If they are in host memory and the weights on a GPU, the copies are pinned and lie next to each other. Its stream
fetches a stretch of them, changes it and writes it back, so the host neither waits nor computes.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.chunks import HOST, Batch, Chunks, chunk_size, empty_bytes
from lightning_gossip.replica.tensors import wide
from lightning_gossip.replica.updates import Move
from lightning_gossip.rules.stretches import batches
from lightning_gossip.transport.pinned_memory import host_bytes


class Origins:
    """A contiguous copy of each of some weights, in float32 or wider.

    Args:
        device: the device of the replica.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._home = HOST
        self._tensors: dict[str, Tensor] = {}
        self._places: dict[str, tuple[Tensor, int]] = {}  # the buffer of the tensor's dtype, and the offset in it
        self._streams: dict[torch.device, Any] = {}  # whose copies may still run

    def by_name(self) -> Mapping[str, Tensor]:
        """Wait for the devices' copies, and return the origins by name."""
        while self._streams:
            self._streams.popitem()[1].synchronize()
        return self._tensors

    def arrange(self, weights: Mapping[str, Tensor]) -> None:
        """Make room for exactly these weights. The origins of new ones are uninitialized."""
        kinds = {name: (weight.shape, wide(weight.dtype)) for name, weight in weights.items()}
        if kinds != self._kinds():
            self._allocate(kinds)

    def keep_on(self, device: torch.device) -> None:
        """Keep the origins in the memory of ``device`` from now on."""
        self._home = device
        self._allocate(self._kinds())

    def _kinds(self) -> dict[str, tuple[torch.Size, torch.dtype]]:
        return {name: (origin.shape, origin.dtype) for name, origin in self._tensors.items()}

    def _allocate(self, kinds: Mapping[str, tuple[torch.Size, torch.dtype]]) -> None:
        old = self.by_name()
        self._tensors = {}
        self._places = {}
        allocate = empty_bytes if self._device.type == self._home.type else host_bytes
        for dtype in dict.fromkeys(dtype for _, dtype in kinds.values()):
            sizes = {name: shape.numel() for name, (shape, own) in kinds.items() if own == dtype}
            with torch.inference_mode(False):  # it outlives a validation
                buffer = allocate(sum(sizes.values()) * dtype.itemsize, self._device).view(dtype)
            for name, part in zip(sizes, buffer.split(list(sizes.values())), strict=True):
                shape, _ = kinds[name]
                self._tensors[name] = part.view(shape)
                self._places[name] = buffer, int(part.storage_offset())
                if name in old and old[name].shape == shape:
                    self._tensors[name].copy_(old[name])

    @torch.no_grad()
    def set_to(self, weights: Mapping[str, Tensor]) -> None:
        """Copy ``weights`` to their origins."""
        for batch, values in _in_stretches(weights):
            with self.changed(batch, values[0].device, reads=False) as origins:
                torch._foreach_copy_(origins, values)

    @torch.no_grad()
    def add(self, weights: Mapping[str, Tensor], alpha: int) -> None:
        """Add ``alpha`` times ``weights`` to their origins."""
        for batch, values in _in_stretches(weights):
            with self.changed(batch, values[0].device) as origins:
                torch._foreach_add_(origins, values, alpha=alpha)

    @contextmanager
    def changed(self, batch: Batch, device: torch.device, reads: bool = True) -> Iterator[list[Tensor]]:
        """Yield chunks of the origins on ``device``, 1-D, and write them back. Adjacent ones share a copy."""
        if device.type == self._home.type:
            origins = self.by_name()
            yield [origins[name].view(-1)[where] for name, where in batch]
            return
        if in_stream := device != HOST:  # the host needs origins from a GPU only for weights that it has loaded
            self._streams[device] = torch.get_device_module(device).current_stream(device)
        runs = self._runs(batch)
        fetched = [
            r.to(device, non_blocking=in_stream) if reads else torch.empty_like(r, device=device) for r, _ in runs
        ]
        chunks = [chunk for values, (_, sizes) in zip(fetched, runs, strict=True) for chunk in values.split(sizes)]
        yield chunks
        chunks.clear()  # else the caller would hold this memory while it fetches the next stretch
        for values, (run, _) in zip(fetched, runs, strict=True):
            run.copy_(values, non_blocking=in_stream)

    def _runs(self, batch: Batch) -> list[tuple[Tensor, list[int]]]:
        """Return a view of each run of adjacent chunks, with their sizes."""
        runs = list[tuple[Tensor, int, list[int]]]()
        end = None
        for name, where in batch:
            buffer, offset = self._places[name]
            if end != (buffer.dtype, offset + where.start):
                runs.append((buffer, offset + where.start, []))
            runs[-1][2].append(where.stop - where.start)
            end = buffer.dtype, offset + where.stop
        return [(buffer[start : start + sum(sizes)], sizes) for buffer, start, sizes in runs]


class MoveWithOrigins(Move):
    """Changes the origins as much as the weights. Where a weight equals its origin, the two stay exactly equal.

    Args:
        origins: the origins of ``weights``.
        weights: the weights by name.
        moved: the tensors of the move. They may be ranges of rows of the weights, or belong to another replica.
    """

    def __init__(self, origins: Origins, weights: Mapping[str, Tensor], moved: Mapping[str, Tensor]) -> None:
        self._origins = origins
        self._starts: dict[str, int] = {}  # of the moved rows, in elements
        self._rounds_alike = True  # whether one addition gives the same bits in a weight and in its origin
        for name in weights.keys() & moved.keys():
            weight = weights[name]
            rows = moved[name]
            first = (rows.data_ptr() - weight.data_ptr()) // (weight.stride(0) * weight.itemsize)
            if 0 <= first < len(weight):
                self._starts[name] = first * weight.shape[1:].numel()
                self._rounds_alike &= weight.dtype == wide(weight.dtype) and weight.is_contiguous()

    @property
    def has_origins(self) -> bool:
        """Whether any of the moved tensors has an origin."""
        return bool(self._starts)

    def add(self, batch: Batch, chunks: Sequence[Tensor], moves: Sequence[Tensor], alpha: float = 1) -> None:
        """See :meth:`Move.add`."""
        if chunks[0].is_cpu and self._rounds_alike:  # with few calls, because a chunk is only as large as the cache
            origins = self._origins.by_name()
            for (name, where), chunk, move in zip(batch, chunks, moves, strict=True):
                chunk.add_(move, alpha=alpha)
                if name in self._starts:
                    offset = origins[name].storage_offset() + self._starts[name] + where.start
                    origins[name].as_strided(chunk.shape, chunk.stride(), offset).add_(move, alpha=alpha)
            return
        most = _stretch(chunks[0].device, chunks[0].dtype)
        part = list[tuple[tuple[str, slice], Tensor, Tensor]]()
        size = 0
        for place, whole, move in zip(batch, chunks, moves, strict=True):
            for piece in _pieces(place, whole, move, most):
                if part and size + piece[1].numel() > most:
                    self._add(alpha, *zip(*part, strict=True))
                    part, size = [], 0
                part.append(piece)
                size += piece[1].numel()
        self._add(alpha, *zip(*part, strict=True))

    def _add(self, alpha: float, batch: Batch, chunks: Sequence[Tensor], moves: Sequence[Tensor]) -> None:
        if self._rounds_alike:
            places, (weights, own) = self._with_origin(batch, chunks, moves)
            with self._origins.changed(places, chunks[0].device) as origins:
                shaped = map(Tensor.view_as, origins, weights, strict=True)
                torch._foreach_add_([*chunks, *shaped], [*moves, *own], alpha=alpha)
        else:
            with self._changing(batch, chunks):
                super().add(batch, chunks, moves, alpha)

    @contextmanager
    def _changing(self, batch: Batch, chunks: Sequence[Tensor]) -> Iterator[None]:
        """Add to the origins what the context changes in ``chunks``, after its rounding."""
        places, [weights] = self._with_origin(batch, chunks)
        if not places:
            yield
            return
        with self._origins.changed(places, chunks[0].device) as flat:
            origins = list(map(Tensor.view_as, flat, weights, strict=True))
            torch._foreach_sub_(origins, weights)
            yield
            torch._foreach_add_(origins, weights)

    def _with_origin(self, batch: Batch, *lists: Sequence[Tensor]) -> tuple[Batch, list[list[Tensor]]]:
        """Return the places among the origins of the chunks that have one, and their entries in each of ``lists``."""
        places = {}
        for index, (name, where) in enumerate(batch):
            if (start := self._starts.get(name)) is not None:
                places[index] = (name, slice(start + where.start, start + where.stop))
        return list(places.values()), [[tensors[index] for index in places] for tensors in lists]


def _stretch(device: torch.device, dtype: torch.dtype) -> int:
    """Return how many elements of the origins are fetched at a time: 16 MB on a GPU."""
    return 16 * chunk_size(device) // wide(dtype).itemsize


def _in_stretches(weights: Mapping[str, Tensor]) -> Iterator[tuple[Batch, list[Tensor]]]:
    """Yield batches of ``weights`` with their chunks, which have one device and dtype."""
    for device, dtype in dict.fromkeys((weight.device, weight.dtype) for weight in weights.values()):
        alike = {name: weight for name, weight in weights.items() if (weight.device, weight.dtype) == (device, dtype)}
        for batch in batches(alike, _stretch(device, dtype)):
            chunks = Chunks(device).read_all(alike, batch)
            yield batch, chunks
            chunks.clear()  # those of a tensor that is not contiguous are copies


def _pieces(
    place: tuple[str, slice], chunk: Tensor, move: Tensor, most: int
) -> Iterator[tuple[tuple[str, slice], Tensor, Tensor]]:
    """Split a chunk and its move, which may be a whole parameter, into rows of about ``most`` elements."""
    if chunk.numel() <= most:
        yield place, chunk, move
        return
    name = place[0]
    start = place[1].start
    rows = max(1, most * len(chunk) // chunk.numel())
    for piece, its_move in zip(chunk.split(rows), move.split(rows), strict=True):
        stop = start + piece.numel()
        yield (name, slice(start, stop)), piece, its_move
        start = stop
