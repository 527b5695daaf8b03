"""Gossip on a GPU over a transport whose buffers are on the host, with one snapshot's memory on the GPU.

Work of each thread and stream:

=================  ===========================================================================================
training stream    packs the snapshot after the previous one was copied; later mixes
copy stream        copies the snapshot to the host buffer; then replaces it by Σ_k (own − received_k)
link thread        sends the host buffer once it holds the snapshot; the last one to receive computes that sum
training thread    waits only for links, in ``end_step()``, never for a stream
=================  ===========================================================================================

Received payloads stay on the host. The sum needs no more memory than the snapshot only if nothing is rounded. Without
it, the training thread brings the payloads to the GPU in chunks while it mixes.
"""

import threading
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.chunks import ranges
from lightning_gossip.replica.snapshots.flat import FlatBuffer
from lightning_gossip.replica.snapshots.host_copies import overlapped, to_host
from lightning_gossip.replica.snapshots.uploads import Uploads
from lightning_gossip.rules.mixing import sum_of_differences
from lightning_gossip.transport.gpu import selected
from lightning_gossip.transport.interface import Staged


class Staging:
    """Copies snapshots from one device to host memory, on a separate stream.

    Args:
        device: device of the snapshots. Calls from the training thread refer to the current stream of this device.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._streams: Any = torch.get_device_module(device)
        self._stream = self._streams.Stream(device)
        self._last: StagedSnapshot | None = None

    def before_packing(self) -> None:
        """Take back the memory of the previous snapshot; the training stream waits until that was copied."""
        if self._last is not None:
            self._last.abandon()
            self._last.copied.wait(self._streams.current_stream(self.device))

    def settle(self) -> None:
        """Wait until the previous snapshot is in its host buffer; after its exchange, only this object still has it."""
        if self._last is not None:
            self._last.ready()

    def close(self) -> None:
        """Release the previous snapshot. It refers to this object, and a fork that collects its event would abort."""
        if self._last is not None:
            self._last.release()
        self._last = None

    def stage(self, snapshot: FlatBuffer, buffer: Tensor, summed: int = 0) -> StagedSnapshot:
        """Start to copy ``snapshot``, which the training stream has packed, to ``buffer`` in host memory.

        Args:
            snapshot: the packed snapshot on the device.
            buffer: 1-D, uint8, pinned.
            summed: number of payloads whose differences replace the snapshot once all have arrived; 0 keeps it.
        """
        # blocking: a waiting thread sleeps instead of occupying a core
        packed = self._streams.Event(blocking=True)
        copied = self._streams.Event(blocking=True)
        packed.record(self._streams.current_stream(self.device))
        packed.wait(self._stream)
        with self._streams.stream(self._stream):
            buffer.copy_(snapshot.storage, non_blocking=True)
        copied.record(self._stream)
        self._last = StagedSnapshot(self, snapshot, copied, summed)
        return self._last

    def sum_differences(self, snapshot: FlatBuffer, received: list[Tensor]) -> bool:
        """Replace ``snapshot`` by Σ_k (snapshot − received_k), in any thread; return whether that is finite."""
        device = snapshot.storage.device
        finite = list[bool]()
        # allocate on the copy stream too: the training stream may still write to memory that it has just freed
        with selected(self.device), self._streams.stream(self._stream), overlapped(), Uploads(device) as uploads:
            for own, *others in zip(snapshot.segments, *map(snapshot.layout.split, received), strict=True):
                for where in ranges(own.numel(), device):
                    theirs = (uploads.fetch(other[where]) for other in others)
                    own[where] = sum_of_differences(own[where], theirs, torch.empty_like(own[where]))
                    to_host(own[where].isfinite().all(), lambda found: finite.append(bool(found)))
        return all(finite)


class StagedSnapshot(Staged):
    """A snapshot that is being copied to the host, for the threads of a transport; see :meth:`Staging.stage`."""

    def __init__(self, staging: Staging, snapshot: FlatBuffer, copied: Any, summed: int) -> None:
        self.copied = copied
        self._staging = staging
        self._summed = summed
        self._snapshot: FlatBuffer | None = snapshot
        self._received: dict[int, Tensor] = {}
        self._is_summed = False
        self._lock = threading.Lock()

    def ready(self) -> None:
        """See :meth:`Staged.ready`."""
        if (copied := self.copied) is not None:
            with selected(self._staging.device):
                copied.synchronize()

    def on_received(self, number: int, payload: Tensor) -> Tensor:
        """Note a payload, which stays on the host; after the last one, sum the differences in the partners' order."""
        with self._lock:
            self._received[number] = payload
            if len(self._received) == self._summed:
                snapshot = self._snapshot
                if snapshot is not None:
                    received = [self._received[k] for k in sorted(self._received)]
                    self._summed = 0
                    self._is_summed = self._staging.sum_differences(snapshot, received)
        return payload

    def differences(self, count: int) -> FlatBuffer | None:
        """Return the sum of the differences, if it is finite and is that of ``count`` payloads."""
        with self._lock:
            return self._snapshot if self._is_summed and count == len(self._received) else None

    def release(self) -> None:
        """Free the event and the device's memory, whoever still refers to this object."""
        self.copied = self._snapshot = None

    def abandon(self) -> None:
        """Keep a payload that arrives after its partner was skipped from overwriting the next snapshot."""
        with self._lock:
            self._summed = 0
