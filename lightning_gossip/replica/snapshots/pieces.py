"""Arithmetic on the parameters' device with tensors in host memory, one piece at a time.

A replica may fill its device, so other copies of the model stay on the host. One core of the host would need seconds to
compute with them, so pieces of a fixed size are brought to the device, and results are written back::

    for where in ranges(parameter.numel(), device):
        with Pieces(device) as pieces:
            pieces.changed(on_host, where).add_(pieces.read(parameter, where))

The CPU takes the same path. There a piece is a view, and small enough to stay in the cache.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache
from math import prod

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.transport.gpu import selected

HOST = torch.device("cpu")

CPU_PIECE = 2**19
"""Number of elements of a piece on the CPU. Smaller ones cost more in calls than they save in the cache."""

DEVICE_PIECE = 2**20
"""Number of elements of a piece off the CPU: 4 MB of float32. A computation holds fewer than ten at a time."""

_ALIGNMENT = 2**21  # bytes of a huge page; the memory before the first one is never touched
_LARGE = 2**22  # bytes from which NumPy asks for huge pages


def piece_size(device: torch.device) -> int:
    """Return the number of elements that ``device`` processes at a time."""
    return CPU_PIECE if device.type == "cpu" else DEVICE_PIECE


def ranges(numel: int, device: torch.device) -> list[slice]:
    """Divide ``numel`` elements into the pieces that ``device`` processes at a time."""
    size = piece_size(device)
    return [slice(start, min(start + size, numel)) for start in range(0, numel, size)]


def batches(tensors: Iterable[Tensor]) -> Iterator[list[tuple[Tensor, slice]]]:
    """Yield the pieces of ``tensors`` in batches of one size on every device, each with a tensor at most once."""
    batch, size = list[tuple[Tensor, slice]](), 0
    for tensor in tensors:
        for start in range(0, tensor.numel(), DEVICE_PIECE):
            stop = min(start + DEVICE_PIECE, tensor.numel())
            if size + stop - start > DEVICE_PIECE:
                yield batch
                batch, size = [], 0
            batch.append((tensor, slice(start, stop)))
            size += stop - start
    if batch:
        yield batch


class Pieces:
    """Brings pieces of tensors to a device. As a context, it writes the changed ones back at its end.

    A piece is a range of a tensor's elements in row-major order, 1-D. The tensor may be on any device, and need not be
    contiguous. Copies are complete when a call returns, so any thread may use the host's tensors afterwards.

    Args:
        device: on which the pieces are needed.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._copies: list[tuple[Tensor, Tensor]] = []  # each original with its copy

    def __enter__(self) -> Pieces:
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        while self._copies and error is None:
            original, copy = self._copies.pop()
            original.copy_(copy)

    def read(self, tensor: Tensor, where: slice) -> Tensor:
        """Return a piece that the caller does not change."""
        if not tensor.is_contiguous():
            rows, where = _rows(tensor, where)
            tensor = rows.contiguous()
        return tensor.reshape(-1)[where].to(self.device)

    def changed(self, tensor: Tensor, where: slice) -> Tensor:
        """Return a piece that the caller changes in place; within one context, once for each tensor."""
        return self._writable(tensor, where, is_read=True)

    def overwritten(self, tensor: Tensor, where: slice) -> Tensor:
        """As :meth:`changed`, for a caller that writes all elements and reads none before."""
        return self._writable(tensor, where, is_read=False)

    def _writable(self, tensor: Tensor, where: slice, is_read: bool) -> Tensor:
        if not tensor.is_contiguous():
            rows, where = _rows(tensor, where)
            tensor = rows.contiguous()
            self._copies.append((rows, tensor))
        piece = tensor.view(-1)[where]
        if piece.device == self.device:
            return piece
        copy = piece.to(self.device) if is_read else torch.empty_like(piece, device=self.device)
        self._copies.append((piece, copy))
        return copy


def _rows(tensor: Tensor, where: slice) -> tuple[Tensor, slice]:
    """Return the rows of ``tensor`` that contain a range of its elements, and the range within them."""
    width = tensor.numel() // len(tensor)
    first = where.start // width
    return tensor[first : -(-where.stop // width)], slice(where.start - first * width, where.stop - first * width)


@contextmanager
def beside_training(device: torch.device) -> Iterator[None]:
    """Return the context in which a helper thread computes with pieces, without waiting for the training's kernels."""
    with selected(device), torch.cuda.stream(_stream(device)) if device.type == "cuda" else nullcontext():
        yield


@cache
def _stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)  # only one, because the allocator keeps memory for each stream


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
    return torch.from_numpy(tensor.view(-1).view(torch.uint8).numpy()).view(tensor.dtype).view(tensor.shape)


def host_empty(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return an uninitialized, contiguous tensor in host memory."""
    if (nbytes := prod(shape) * dtype.itemsize) < _LARGE:
        return torch.empty(shape, dtype=dtype, device=HOST)
    return empty_bytes(nbytes, HOST).view(dtype).view(tuple(shape))


@torch.no_grad()
def host_copy(tensor: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """Return a contiguous copy of an ordinary tensor in host memory, in ``dtype`` if given."""
    copy = host_empty(tensor.shape, dtype or tensor.dtype)
    if tensor.is_contiguous() and copy.dtype == tensor.dtype:
        return copy.copy_(tensor)
    for where in ranges(tensor.numel(), tensor.device):  # the device would convert the whole tensor in a copy
        copy.view(-1)[where].copy_(Pieces(tensor.device).read(tensor, where))
    return copy
