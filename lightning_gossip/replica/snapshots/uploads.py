"""Chunks of a received snapshot on their way to a device, each copied while the one before it is mixed."""

from collections import deque
from functools import cache
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.transport.gpu import selected


class Uploads:
    """Copies chunks to two places on a device in turn, on a stream of its own.

    The host runs ahead of the device, so a copy overlaps with the kernels that use the chunk before it. As a context,
    it waits at its end for the last copy, after which the sources may change.

    Args:
        device: the device. Its current stream uses the chunks.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._places: deque[tuple[Tensor, Any]] = deque()  # idle memory, with an event after its last use
        self._in_use: Tensor | None = None
        self._copied: Any = None  # event after the last copy

    def __enter__(self) -> Uploads:
        return self

    def __exit__(self, *_: object) -> None:
        if self._copied is not None:
            with selected(self._device):
                self._copied.synchronize()

    def fetch(self, chunk: Tensor) -> Tensor:
        """Return ``chunk`` (1-D) on the device, valid until the next call. The copy needs pinned memory to overlap."""
        if chunk.device == self._device or self._device.type == "cpu":  # which has no streams
            return chunk.to(self._device)
        runtime = torch.get_device_module(self._device)
        computing = runtime.current_stream(self._device)
        copying = _stream(self._device)
        memory, released = self._places.popleft() if self._places else (None, None)
        if self._in_use is not None:
            self._places.append((self._in_use, computing.record_event()))
        if memory is None or len(memory) < chunk.nbytes:
            memory = torch.empty(chunk.nbytes, dtype=torch.uint8, device=self._device)
            released = computing.record_event()  # earlier kernels may still use what the allocator has returned
        self._in_use = memory
        place = memory[: chunk.nbytes].view(chunk.dtype)
        copying.wait_event(released)
        with runtime.stream(copying):
            place.copy_(chunk, non_blocking=True)
        self._copied = copying.record_event(runtime.Event(blocking=True))
        computing.wait_event(self._copied)
        return place


@cache
def _stream(device: torch.device) -> Any:
    return torch.get_device_module(device).Stream(device)
