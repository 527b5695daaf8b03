"""Copies between a GPU and host memory during training, for transports whose buffers are on the host.

Work of each thread and stream:

=================  ===========================================================================================
training stream    packs the snapshot after the previous one was copied; later mixes the received payloads
copy stream        copies the packed snapshot to the host buffer; copies payloads to the GPU as they arrive
link thread        sends the host buffer once it holds the snapshot; hands on a payload once it is on the GPU
training thread    waits only for links, in ``end_step()``, never for a stream
=================  ===========================================================================================

The GPU buffer of a payload is overwritten only by a later exchange. The copies of that exchange wait for its snapshot,
which the training stream packs after it has mixed the previous payloads.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from lightning_gossip.transport.gpu import selected
from lightning_gossip.transport.interface import BufferPool, Staged


class Staging:
    """Copies between one device and host memory, on a separate stream.

    Args:
        device: device of the snapshots. Calls from the training thread refer to the current stream of this device.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._streams: Any = torch.get_device_module(device)  # torch.cpu has streams and events that do nothing
        self._stream = self._streams.Stream(device) if device.type == "cuda" else self._streams.Stream()
        self._copied: Any = None  # the event after the last copy to the host
        self._received = BufferPool(device)

    def before_packing(self) -> None:
        """Make the training stream wait until the previous snapshot was copied; the calling thread does not wait."""
        if self._copied is not None:
            self._copied.wait(self._streams.current_stream(self._device))

    def stage(self, snapshot: Tensor, buffer: Tensor) -> Staged:
        """Start to copy ``snapshot``, which the training stream has packed, to ``buffer`` in host memory.

        Args:
            snapshot: 1-D, uint8, on the device.
            buffer: 1-D, uint8, page-locked.

        Returns:
            An object for other threads. It waits until the copy is complete, and copies received payloads to the
            device.
        """
        packed, copied = self._event(), self._event()
        packed.record(self._streams.current_stream(self._device))
        packed.wait(self._stream)
        with self._streams.stream(self._stream):
            buffer.copy_(snapshot, non_blocking=True)
        copied.record(self._stream)
        self._copied = copied
        self._received.resize(snapshot.numel())
        return _StagedOnStream(self, copied)

    def copy_to_device(self, number: int, payload: Tensor) -> Tensor:
        """Copy a payload to the device and wait for the copy; see :meth:`Staged.copy_to_device`."""
        done = self._event()
        with selected(self._device):
            # allocate on the copy stream too: the training stream may still write to memory that it has just freed
            with self._streams.stream(self._stream):
                received = self._received[number]
                received.copy_(payload, non_blocking=True)
            done.record(self._stream)
            done.synchronize()
        return received

    def wait_for(self, copied: Any) -> None:
        """Wait until the copy before the event ``copied`` is complete, in any thread."""
        with selected(self._device):
            copied.synchronize()

    def _event(self) -> Any:
        # blocking: a waiting thread sleeps instead of occupying a core
        return self._streams.Event(blocking=True) if self._device.type == "cuda" else self._streams.Event()


class _StagedOnStream(Staged):
    def __init__(self, staging: Staging, copied: Any) -> None:
        self._staging = staging
        self._copied = copied

    def ready(self) -> None:
        self._staging.wait_for(self._copied)

    def copy_to_device(self, number: int, payload: Tensor) -> Tensor:
        return self._staging.copy_to_device(number, payload)
