"""Gossip on a GPU over a transport whose buffers are on the host, with one snapshot's memory on the GPU.

Work of each thread and stream:

=================  ===========================================================================================
training stream    packs the snapshot after the previous one was copied; later mixes
download stream    copies the snapshot to the host buffer, piece by piece (:mod:`.pipeline`)
helper threads     send each piece that is there, and hand each received one to the upload stream
upload stream      replaces the snapshot by Σ_k (own − received_k); at the end, checks that this is finite
training thread    waits only for the helper threads
=================  ===========================================================================================

The sum fits into the snapshot's memory only if nothing is rounded. Of rounded payloads, a GPU with room gets a copy of
the first. The training thread brings the others to the GPU in chunks while it mixes.
"""

import threading
from typing import override

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.chunks import HOST, beside_training, empty_bytes, ranges, stretch_size
from lightning_gossip.replica.snapshots.flat import FlatBuffer, is_finite
from lightning_gossip.replica.snapshots.pipeline import Download, Upload
from lightning_gossip.replica.tensors import are_finite
from lightning_gossip.rules.mixing import sum_of_differences
from lightning_gossip.transport.interface import Staged


class Staging:
    """Copies one snapshot after another from a GPU to host memory; its calls refer to the current stream."""

    def __init__(self) -> None:
        self._last: StagedSnapshot | None = None
        self._home = HOST
        self._landing: Tensor | None = None  # for a rounded payload of a partner

    def keep_on(self, device: torch.device) -> None:
        """From now on, copy a partner's rounded payload to ``device`` as it arrives, unless that is the host."""
        self._home = device
        self._landing = None

    def before_packing(self) -> None:
        """Take back the memory of the previous snapshot; the training stream waits until that was copied."""
        if self._last is not None:
            self._last.abandon()

    def settle(self) -> None:
        """Wait until the previous snapshot is in its host buffer; after its exchange, only this object still has it."""
        if self._last is not None:
            self._last.ready()

    def close(self) -> None:
        """Release the previous snapshot and the GPU's memory."""
        if self._last is not None:
            self._last.release()
        self._last = self._landing = None

    def stage(self, snapshot: FlatBuffer, buffer: Tensor, partners: int) -> StagedSnapshot:
        """Start to copy ``snapshot``, which the training stream has packed, to ``buffer`` in host memory.

        Args:
            snapshot: the packed snapshot on the device.
            buffer: 1-D, uint8, pinned.
            partners: number of payloads that will arrive.
        """
        layout = snapshot.layout
        if self._home == HOST or not layout.narrows:
            self._landing = None
        elif self._landing is None or len(self._landing) != layout.nbytes:
            self._landing = empty_bytes(layout.nbytes, self._home)
        self._last = StagedSnapshot(snapshot, buffer, partners, self._landing)
        return self._last


class StagedSnapshot(Staged):
    """A snapshot that is being copied to the host, for the threads of a transport; see :meth:`Staging.stage`.

    Attributes:
        sums: whether the differences replace the snapshot on the GPU, so that only the host buffer keeps it.
    """

    def __init__(self, snapshot: FlatBuffer, buffer: Tensor, partners: int, landing: Tensor | None) -> None:
        self.sums = partners > 0 and not snapshot.layout.narrows
        self._device = snapshot.storage.device
        self._snapshot: FlatBuffer | None = snapshot  # None once it is abandoned
        self._partners = partners
        self._landing = landing
        self._download = Download(snapshot.storage, buffer)
        self._upload = Upload(self._device, self._download)
        self._payloads: dict[int, Tensor] = {}  # on the host, by number, in the order of their first pieces
        self._arrived: dict[int, int] = {}  # bytes of each
        self._uploaded = 0  # bytes of the sum, or of the first payload
        self._complete: dict[int, Tensor] = {}
        self._is_finite = False
        self._lock = threading.Lock()

    @override
    def ready(self, end: int | None = None) -> None:
        self._download.wait(end)

    @override
    def on_piece(self, number: int, payload: Tensor, where: slice) -> None:
        with self._lock:
            self._advance(number, payload, where.stop)

    @override
    def on_received(self, number: int, payload: Tensor) -> Tensor:
        """Upload the rest of a payload. After the last one, wait for the GPU, and check that all values are finite."""
        with self._lock:
            snapshot = self._snapshot
            if snapshot is None:
                return payload
            self._advance(number, payload, len(payload))
            landing = self._landing if number == next(iter(self._payloads)) else None
            result = self._complete[number] = payload if landing is None else landing
            if len(self._complete) == self._partners:
                self._is_finite = self._check(snapshot)
            elif landing is not None:
                self._upload.wait()  # the others may never arrive
            return result

    def has_checked(self, count: int) -> bool:
        """Whether ``count`` payloads have arrived, and they and the snapshot are finite."""
        with self._lock:
            return self._is_finite and count == len(self._complete)

    def differences(self, count: int) -> FlatBuffer | None:
        """Return the sum of the differences, if it is finite and is that of ``count`` payloads."""
        return self._snapshot if self.sums and self.has_checked(count) else None

    def abandon(self) -> None:
        """Hand the GPU's memory back to the current stream. A payload that arrives later is not uploaded."""
        with self._lock:
            self._upload.cancel()
            self._snapshot = self._landing = None

    def release(self) -> None:
        """Free the events and the device's memory, whoever still refers to this object."""
        self._download.release()
        self._upload.release()
        self._snapshot = self._landing = None
        self._complete = {}

    def _advance(self, number: int, payload: Tensor, end: int) -> None:
        """Note that a payload has arrived up to this byte, and upload what can be used of it."""
        self._payloads[number] = payload
        self._arrived[number] = end
        snapshot = self._snapshot
        landing = self._landing
        if snapshot is not None and self.sums and len(self._arrived) == self._partners:
            self._sum_differences(snapshot, self._next_range(min(self._arrived.values())))
        elif landing is not None and number == next(iter(self._payloads)):
            where = self._next_range(end)
            if where.start < where.stop:
                self._upload.copy(landing, payload, where)

    def _next_range(self, end: int) -> slice:
        where = slice(self._uploaded, end)
        self._uploaded = end
        return where

    def _sum_differences(self, snapshot: FlatBuffer, where: slice) -> None:
        """Replace a range of bytes of the snapshot by Σ_k (snapshot − received_k), in the partners' order."""
        buffers = [snapshot.storage, *(self._payloads[number] for number in sorted(self._payloads))]
        # this allocates on the upload stream too: the training stream may still write to memory that it has just freed
        with self._upload.working(where.stop):
            for segment, part in snapshot.layout.overlapping(where.start, where.stop):
                own, *others = (buffer[part].view(segment.dtype) for buffer in buffers)
                for chunk in ranges(len(own), self._device, stretch_size(self._device)):
                    theirs = (other[chunk].to(self._device, non_blocking=True) for other in others)
                    mine = own[chunk] if len(others) == 1 else own[chunk].clone()
                    sum_of_differences(mine, theirs, out=own[chunk])

    def _check(self, snapshot: FlatBuffer) -> bool:
        """Return whether the sum or all payloads are finite, once the upload stream has done its work."""
        with beside_training(self._device):
            self._download.follow()
            if self.sums:
                are_good = are_finite(snapshot.segments)
            else:
                payloads = snapshot.storage, *self._complete.values()
                are_good = all(is_finite(payload, snapshot.layout, self._device) for payload in payloads)
        self._upload.release()
        return are_good
