"""Copies between the host and a device, for which the host seldom waits.

A copy from or to ordinary memory blocks the host until the device has done all earlier work. Within :func:`overlapped`,
values pass through two pinned buffers instead. The host fills or empties one while the device copies and computes
with the other, and waits only when it changes them. Memory that is pinned itself is copied directly.

Copies run on the current stream. On one of their own, they would keep a buffer's worth of chunks on the device.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.transport.gpu import selected

BUFFER_BYTES = 2**26
"""Size of a pinned buffer; a power of two, to which torch would round it."""


class _Buffers:
    """Two pinned buffers, which one thread fills in turn; each is created at its first use."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._memory: list[Tensor | None] = [None, None]  # the current one first
        self._filled = 0  # bytes of the current one
        self._copied: Any = None  # event after the copies of the other one
        self._earlier: list[Callable[[], object]] = []  # uses of the other one's contents
        self.uses: list[Callable[[], object]] = []  # of the current one's contents, once they have arrived

    def take(self, numel: int, dtype: torch.dtype) -> Tensor:
        """Return a place for the next copy, 1-D."""
        if (nbytes := numel * dtype.itemsize) > BUFFER_BYTES:
            return torch.empty(numel, dtype=dtype, device="cpu")  # its copy blocks
        if self._filled + nbytes > BUFFER_BYTES:
            self._change()
        if (memory := self._memory[0]) is None:
            with selected(self._device), torch.inference_mode(False):  # it outlives a validation
                memory = self._memory[0] = torch.empty(BUFFER_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True)
        start, self._filled = self._filled, self._filled + -(-nbytes // 64) * 64
        return memory[start : start + nbytes].view(dtype)

    def finish(self) -> None:
        """Wait for all copies, and use what has arrived."""
        uses = self._earlier + self.uses
        self._earlier = []
        self.uses = []
        self._copied = None
        self._filled = 0
        self._await(self._record(), uses)

    def _change(self) -> None:
        copied, uses = self._copied, self._earlier
        self._copied = self._record()
        self._earlier = self.uses
        self.uses = []
        self._filled = 0
        self._memory.reverse()
        if copied is not None:
            self._await(copied, uses)

    def _record(self) -> Any:
        streams = torch.get_device_module(self._device)
        with selected(self._device):
            event = streams.Event(blocking=True)
            event.record(streams.current_stream(self._device))
        return event

    def _await(self, event: Any, uses: Sequence[Callable[[], object]]) -> None:
        with selected(self._device):
            event.synchronize()
        for use in uses:
            use()


class _Thread(threading.local):
    buffers: dict[torch.device, _Buffers] | None = None  # None outside of `overlapped`


_thread = _Thread()
_idle: defaultdict[torch.device, list[_Buffers]] = defaultdict(list)


@contextmanager
def overlapped() -> Iterator[None]:
    """Let this thread's copies run on until the end of this context, or of one within it.

    Until then, the caller does not touch what it copies to the host, does not change the sources of copies to a device,
    and stays on its stream. A generator must not yield in this context.
    """
    outer, _thread.buffers = _thread.buffers, _thread.buffers or {}
    try:
        yield
    finally:
        used = _thread.buffers
        _thread.buffers = None if outer is None else {}
        for device, buffers in used.items():
            buffers.finish()
            _idle[device].append(buffers)


def _buffers_for(device: torch.device) -> _Buffers | None:
    if _thread.buffers is None or device.type == "cpu":
        return None
    if device not in _thread.buffers:
        try:
            _thread.buffers[device] = _idle[device].pop()
        except IndexError:
            _thread.buffers[device] = _Buffers(device)
    return _thread.buffers[device]


def to_device(chunks: Sequence[Tensor], device: torch.device) -> Sequence[Tensor]:
    """Return ``chunks`` (1-D) on ``device``; those of the host share one copy if they can."""
    buffers = _buffers_for(device) if any(chunk.device != device for chunk in chunks) else None
    if buffers is not None:
        stretch = _pinned_stretch(chunks)
        if stretch is not None:
            return stretch.to(device, non_blocking=True).split(list(map(len, chunks)))
    if buffers is None or not chunks[0].is_cpu or chunks[0].is_pinned():
        return [chunk.to(device, non_blocking=buffers is not None) for chunk in chunks]
    if not _are_alike(chunks):
        return [to_device([chunk], device)[0] for chunk in chunks]
    sizes = list(map(len, chunks))
    place = buffers.take(sum(sizes), chunks[0].dtype)
    torch._foreach_copy_(place.split(sizes), [chunk.detach() for chunk in chunks])
    return place.to(device, non_blocking=True).split(sizes)


def stacked_on(device: torch.device, tensors: Sequence[Tensor]) -> Tensor:
    """Return a stack of host tensors on ``device``, with one copy between the two."""
    if (buffers := _buffers_for(device)) is None:
        return torch.stack(list(tensors)).to(device)
    place = buffers.take(len(tensors) * tensors[0].numel(), tensors[0].dtype).view(-1, *tensors[0].shape)
    return torch.stack(list(tensors), out=place).to(device, non_blocking=True)


def write_back(originals: Sequence[Tensor], copies: Sequence[Tensor]) -> None:
    """Write ``copies`` (1-D) to their ``originals``; the reverse of :func:`to_device`."""
    buffers = _buffers_for(copies[0].device) if originals[0].is_cpu else None
    if buffers is not None:
        stretch = _pinned_stretch(originals)
        if stretch is not None:
            stretch.copy_(torch.cat(list(copies)), non_blocking=True)
            return
    if buffers is None or originals[0].is_pinned() or not _are_alike(originals):
        for original, copy in zip(originals, copies, strict=True):
            original.copy_(copy, non_blocking=buffers is not None)
        return
    sizes = list(map(len, copies))
    joined = torch.cat(list(copies)) if copies[1:] else copies[0]
    to_host(joined, lambda values: torch._foreach_copy_(list(originals), values.split(sizes)))


def to_host(value: Tensor, use: Callable[[Tensor], object]) -> None:
    """Call ``use`` with the current ``value`` on the host, valid only in that call; in the order of these calls."""
    if (buffers := _buffers_for(value.device)) is not None:
        place = buffers.take(value.numel(), value.dtype).view(value.shape)
        buffers.uses.append(partial(use, place.copy_(value.detach(), non_blocking=True)))
        return
    for earlier in (_thread.buffers or {}).values():
        earlier.finish()
    use(value.cpu())


def _pinned_stretch(chunks: Sequence[Tensor]) -> Tensor | None:
    """Return one view of several chunks, if they follow each other in a pinned buffer."""
    first = chunks[0]
    last = chunks[-1]
    if first is last or not (first.is_cpu and first.is_pinned() and _are_alike(chunks)):
        return None
    are_adjacent = all(one.data_ptr() + one.nbytes == other.data_ptr() for one, other in pairwise(chunks))
    if are_adjacent and first.untyped_storage().data_ptr() == last.untyped_storage().data_ptr():
        return first.as_strided((sum(map(len, chunks)),), (1,))
    return None


def _are_alike(chunks: Sequence[Tensor]) -> bool:
    return len({(chunk.dtype, chunk.device) for chunk in chunks}) == 1
