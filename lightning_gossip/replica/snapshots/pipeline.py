"""The way of a payload between a GPU and pinned host memory, for gossip, rounds and Downpour.

A :class:`Download` and an :class:`Upload` each have a stream of their own, so that both directions of the bus work at
once, beside training. A transport sends each of the :mod:`~lightning_gossip.transport.pieces` when it has arrived on
the host, and the other rank uploads it while the next one is under way.

Freed GPU memory returns to the training stream at once. So the owner of a buffer calls :meth:`Upload.cancel` before it
reuses or releases a buffer whose payload was not complete.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.chunks import beside_training, helper_stream
from lightning_gossip.transport.gpu import current_stream, selected
from lightning_gossip.transport.pieces import pieces


class Download:
    """Starts to copy a payload to the host, once the current stream has done its work so far. Any thread may wait.

    Args:
        source: the payload on a GPU, 1-D, uint8.
        target: pinned memory of the same size.
    """

    def __init__(self, source: Tensor, target: Tensor) -> None:
        self._device = source.device
        self._events: dict[int, Any] = {}  # by the first byte of each piece that no thread has waited for
        runtime = torch.get_device_module(self._device)
        stream = _download_stream(self._device)
        stream.wait_stream(current_stream(self._device))
        with runtime.stream(stream):
            for where in pieces(source.nbytes):
                target[where].copy_(source[where], non_blocking=True)
                self._events[where.start] = _recorded(self._device)

    def wait(self, end: int | None = None) -> None:
        """Wait until the first ``end`` bytes are on the host; by default, all."""
        start, event = self._last_before(end)
        if event is not None:
            with selected(self._device):
                event.synchronize()
            self._events = {later: event for later, event in self._events.items() if later > start}

    def follow(self, end: int | None = None) -> None:
        """Let the current stream wait until the first ``end`` bytes were read; by default, all."""
        _, event = self._last_before(end)
        if event is not None:
            current_stream(self._device).wait_event(event)

    def release(self) -> None:
        """Free the events without a call of the device, which may have failed. A fork that collects one would abort."""
        self._events = {}

    def _last_before(self, end: int | None) -> tuple[int, Any]:
        """Return the start and the event of the last piece that begins before ``end``; no event if it has arrived."""
        pending = [(start, event) for start, event in self._events.items() if end is None or start < end]
        return pending[-1] if pending else (0, None)


class Upload:
    """Works on the pieces of a payload as they arrive on the host, without waiting for the GPU.

    Args:
        device: the GPU.
        download: the copy of this rank's payload, if the work overwrites that. Without one, the work follows what the
            current stream was given so far.
    """

    def __init__(self, device: torch.device, download: Download | None = None) -> None:
        self._device = device
        self._download = download
        self._done: Any = None  # event after the work so far
        self._is_cancelled = False
        self._lock = threading.Lock()
        if download is None:
            helper_stream(device).wait_stream(current_stream(device))

    @contextmanager
    def working(self, end: int | None = None) -> Iterator[None]:
        """Return the context of work, in any thread, that may overwrite the first ``end`` bytes of the download."""
        with beside_training(self._device):
            if self._download is not None:
                self._download.follow(end)
            yield
            self._done = _recorded(self._device)

    def copy(self, target: Tensor, source: Tensor, where: slice) -> None:
        """Start to copy a range of bytes from ``source`` in pinned memory to ``target`` on the GPU."""
        with self._lock:
            if not self._is_cancelled:
                with self.working(where.stop):
                    target[where].copy_(source[where], non_blocking=True)

    def wait(self) -> None:
        """Wait until the GPU has done the work so far."""
        if (done := self._done) is not None:
            with selected(self._device):
                done.synchronize()
            self.release()

    def cancel(self) -> None:
        """Hand the GPU's memory back to the current stream. Pieces that arrive later are not copied."""
        with self._lock:
            self._is_cancelled = True
        self.wait()
        if self._download is not None:
            self._download.follow()

    def release(self) -> None:
        """Free the event; see :meth:`Download.release`."""
        self._done = None


def _recorded(device: torch.device) -> Any:
    """Return an event after the current stream's work. A thread that waits for it sleeps, and occupies no core."""
    return current_stream(device).record_event(torch.get_device_module(device).Event(blocking=True))


@cache
def _download_stream(device: torch.device) -> Any:
    return torch.get_device_module(device).Stream(device)
