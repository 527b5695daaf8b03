"""Arithmetic on the parameters' device with tensors in host memory, one chunk at a time.

A replica may fill its device, so other copies of the model may have to stay on the host. One core would need seconds to
compute with them, so chunks of a fixed size are brought to the device, and results are written back::

    with overlapped():
        for batch in batches(parameters, chunk_size(device)):
            with Chunks(device) as chunks:
                torch._foreach_add_(chunks.changed_all(on_host, batch), chunks.read_all(parameters, batch))

Tensors that are on the device already take the same path, and their chunks are views. Those of the CPU are small enough
to stay in its cache.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from math import prod
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.host_copies import overlapped, to_device, to_host, write_back
from lightning_gossip.replica.tensors import flat_view
from lightning_gossip.rules.stretches import Stretch, batches
from lightning_gossip.transport.gpu import selected

Tensors = Mapping[Any, Tensor] | Sequence[Tensor]
Batch = Sequence[tuple[Any, slice]]
"""Chunks that are copied together, each as the name or index of a tensor and a range of its elements."""

HOST = torch.device("cpu")

CPU_CHUNK = 2**19
"""Number of elements of a chunk on the CPU. Smaller ones cost more in calls than they save in the cache."""

DEVICE_CHUNK = 2**20
"""Number of elements of a chunk off the CPU: 4 MB of float32. A computation holds fewer than ten at a time."""

_ALIGNMENT = 2**21  # bytes of a huge page; the memory before the first one is never touched
_LARGE = 2**22  # bytes from which NumPy asks for huge pages

_idle: list[Tensor] = []  # see `borrowed`
_growths: list[Growth] = []  # those whose context lasts


@dataclass(eq=False)
class Growth:
    """The factor by which one replica lets the chunks of rounds grow on its GPU. It counts while its context lasts."""

    device: torch.device
    factor: int = 1

    def __enter__(self) -> Growth:
        _growths.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        _growths.remove(self)


def chunk_size(device: torch.device) -> int:
    """Return the number of elements that ``device`` processes at a time."""
    return CPU_CHUNK if device.type == "cpu" else DEVICE_CHUNK


def stretch_size(device: torch.device) -> int:
    """Return the number of elements that ``device`` processes at a time in a round.

    It depends on this rank's free memory. So it serves only computations whose bits do not depend on the cut, and no
    message to another rank. If the process has several replicas on the device, the smallest :class:`Growth` counts.
    """
    factors = [growth.factor for growth in _growths.copy() if growth.device == device]
    return chunk_size(device) * min(factors, default=1)


def ranges(numel: int, device: torch.device, size: int = 0) -> list[slice]:
    """Divide ``numel`` elements into chunks of ``size``; by default, those that ``device`` processes at a time."""
    size = size or chunk_size(device)
    return [slice(start, min(start + size, numel)) for start in range(0, numel, size)]


def _by_dtype(tensors: Mapping[str, Tensor]) -> Iterable[dict[str, Tensor]]:
    groups: dict[torch.dtype, dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        groups.setdefault(tensor.dtype, {})[name] = tensor
    return groups.values()


class Chunks:
    """Brings chunks of tensors to a device. As a context, it writes the changed ones back at its end.

    A chunk is a range of a tensor's elements in row-major order, 1-D. The tensor may be on any device, and need not be
    contiguous. Copies are complete when a call returns, except within :func:`~.host_copies.overlapped`.

    Args:
        device: the device on which the chunks are needed.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._writes: list[Callable[[], object]] = []

    def __enter__(self) -> Chunks:
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        while self._writes and error is None:
            self._writes.pop()()

    def read(self, tensor: Tensor, where: slice) -> Tensor:
        """Return a chunk that the caller does not change."""
        if tensor.device == self.device and tensor.stride() == (1,):
            return tensor[where]
        return self.read_all([tensor], [(0, where)])[0]

    def changed(self, tensor: Tensor, where: slice) -> Tensor:
        """Return a chunk that the caller changes in place; within one context, once for each tensor."""
        return self.changed_all([tensor], [(0, where)])[0]

    def overwritten(self, tensor: Tensor, where: slice) -> Tensor:
        """As :meth:`changed`, for a caller that writes all elements and reads none before."""
        return self.changed_all([tensor], [(0, where)], reads=False)[0]

    def read_all(self, tensors: Tensors, batch: Batch) -> list[Tensor]:
        """As :meth:`read`, for all chunks of a batch."""
        chunks = [self._flat(tensors[key], where, False) for key, where in batch]
        return chunks if self._are_there(chunks) else list(to_device(chunks, self.device))

    def changed_all(self, tensors: Tensors, batch: Batch, reads: bool = True) -> list[Tensor]:
        """As :meth:`changed` for all chunks of a batch; as :meth:`overwritten` without ``reads``."""
        chunks = [self._flat(tensors[key], where, True) for key, where in batch]
        if self._are_there(chunks):
            return chunks
        copies = to_device(chunks, self.device) if reads else [torch.empty_like(p, device=self.device) for p in chunks]
        self._writes.append(partial(write_back, chunks, copies))
        return list(copies)

    def pieces(self, tensors: Mapping[str, Tensor], stretch: Stretch, changed: bool = False) -> list[Tensor]:
        """As :meth:`read_all` or :meth:`changed_all`, with the shapes of a stretch, which need few views."""
        whole = [tensors[name] for name in stretch.names]
        if all(map(Tensor.is_contiguous, whole)) and self._are_there(whole):
            return stretch.of(tensors)
        fetch = self.changed_all if changed else self.read_all
        return list(map(Tensor.view, fetch(tensors, stretch.batch), stretch.shapes, strict=True))

    def gathered(self, tensors: Mapping[str, Tensor], stretch: Stretch, room: Tensor) -> Tensor:
        """Return a stretch of ``tensors``, 1-D and with zeros in its gaps, which the caller does not change.

        It has the dtype of ``room``, a contiguous tensor of at least that size, and lies there if it needs a copy.
        """
        pieces = self.pieces(tensors, stretch)
        if pieces[0].numel() == stretch.numel and pieces[0].dtype == room.dtype:
            return pieces[0].view(-1)  # most chunks of a large tensor
        values = room.view(-1)[: stretch.numel]
        if stretch.has_many_pieces and stretch.gaps:
            values.zero_()
        else:
            stretch.clear_gaps(values)
        torch._foreach_copy_(stretch.views(values), pieces)
        return values

    def _are_there(self, chunks: Sequence[Tensor]) -> bool:
        return set(map(attrgetter("device"), chunks)) <= {self.device}

    def _flat(self, tensor: Tensor, where: slice, is_written: bool) -> Tensor:
        """Return a chunk on the tensor's own device."""
        if not tensor.is_contiguous():
            rows, where = _rows(tensor, where)
            tensor = rows.contiguous()
            if is_written:  # on the host, the chunk may still be arriving
                self._writes.append(
                    partial(to_host, tensor, rows.copy_) if rows.is_cpu else partial(rows.copy_, tensor)
                )
        tensor = flat_view(tensor)
        return tensor if where.start == 0 and where.stop == tensor.numel() else tensor[where]


@torch.no_grad()
def copy_all(targets: Mapping[str, Tensor], sources: Mapping[str, Tensor]) -> None:
    """Write to ``targets`` the sources with their names and shapes; between the host and a device, in chunks."""
    devices = {tensor.device for name, target in targets.items() for tensor in (target, sources[name])}
    for alike in _by_dtype(targets):
        if len(devices) == 1:
            torch._foreach_copy_(list(alike.values()), [sources[name] for name in alike])
            continue
        for batch in batches(alike, DEVICE_CHUNK):
            with Chunks(next(device for device in devices if device != HOST)) as chunks:
                torch._foreach_copy_(chunks.changed_all(alike, batch, reads=False), chunks.read_all(sources, batch))


def copy_one(target: Tensor, source: Tensor) -> Tensor:
    """Do what :func:`copy_all` does for one tensor, and return ``target``."""
    copy_all({"": target}, {"": source})
    return target


def _rows(tensor: Tensor, where: slice) -> tuple[Tensor, slice]:
    """Return the rows of ``tensor`` that contain a range of its elements, and the range within them."""
    width = tensor.numel() // len(tensor)
    first = where.start // width
    return tensor[first : -(-where.stop // width)], slice(where.start - first * width, where.stop - first * width)


@contextmanager
def beside_training(device: torch.device, after: Any = None) -> Iterator[None]:
    """Return the context in which a helper thread computes with chunks, without waiting for the training kernels.

    It does wait for what the stream ``after`` was given so far.
    """
    if device.type == "cpu":
        yield
        return
    with selected(device):
        stream = helper_stream(device)
        with torch.get_device_module(device).stream(stream):
            if after is not None:
                stream.wait_stream(after)
            yield


@cache
def helper_stream(device: torch.device) -> Any:
    """Return the stream of :func:`beside_training`. There is only one, because the allocator keeps memory for each."""
    return torch.get_device_module(device).Stream(device)


@contextmanager
def borrowed(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Iterator[Tensor]:
    """Yield uninitialized room for a few chunks.

    A GPU's allocator keeps freed memory. The host's returns it to the system, and its page faults would take as long
    as encoding, so the room is kept here.
    """
    if device != HOST:
        yield torch.empty(shape, dtype=dtype, device=device)
        return
    nbytes = prod(shape) * dtype.itemsize
    try:
        memory = _idle.pop()
    except IndexError:
        memory = None
    if memory is None or len(memory) < nbytes:
        with torch.inference_mode(False):  # it outlives a validation
            memory = empty_bytes(nbytes, HOST)
    try:
        yield memory[:nbytes].view(dtype).view(tuple(shape))
    finally:
        _idle.append(memory)


def empty_bytes(nbytes: int, device: torch.device) -> Tensor:
    """Return uninitialized memory (1-D, uint8).

    Large buffers on the host come from NumPy, which asks Linux for huge pages. With torch's small pages, the first
    write takes several times as long as a copy.
    """
    if device.type != "cpu" or nbytes < _LARGE:
        return torch.empty(nbytes, dtype=torch.uint8, device=device)
    memory = np.empty(nbytes + _ALIGNMENT, dtype=np.uint8)
    start = -memory.ctypes.data % _ALIGNMENT
    return torch.from_numpy(memory[start : start + nbytes])


def alone_in_storage(tensor: Tensor) -> Tensor:
    """Return a contiguous part of a host buffer with a storage that has nothing else, as a file needs it; no copy."""
    return torch.from_numpy(flat_view(tensor).view(torch.uint8).numpy()).view(tensor.dtype).view(tensor.shape)


def host_empty(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return an uninitialized, contiguous tensor in host memory."""
    if (nbytes := prod(shape) * dtype.itemsize) < _LARGE:
        return torch.empty(shape, dtype=dtype, device=HOST)
    return empty_bytes(nbytes, HOST).view(dtype).view(tuple(shape))


def host_copy(tensor: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """Return a contiguous copy of an ordinary tensor in host memory, in ``dtype`` if given."""
    return copy_one(host_empty(tensor.shape, dtype or tensor.dtype), tensor)


def empty_on(device: torch.device, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return an uninitialized, contiguous tensor on the host or on a device."""
    return host_empty(shape, dtype) if device == HOST else torch.empty(shape, dtype=dtype, device=device)


@overlapped()
def copies_on(device: torch.device, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return contiguous copies of ordinary tensors, on the host or on a device."""
    return {name: copy_one(empty_on(device, t.shape, t.dtype), t) for name, t in tensors.items()}
