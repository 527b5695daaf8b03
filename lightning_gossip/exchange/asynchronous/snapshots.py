"""Snapshots that ranks send and receive in asynchronous gossip.

On a GPU, :class:`~.snapshot_lock.SnapshotLock` only orders the calls of the host: the last update may still be queued
when the lock is open. So a snapshot is taken in one of two ways, by any thread:

===========================  ==========================================================================================
snapshot                     order on the device
===========================  ==========================================================================================
for this rank's exchange     packed on the training stream, and so between two updates; then it travels as in
                             synchronous gossip (:mod:`~lightning_gossip.replica.snapshots.staging`)
others, of which there may   copied to the host on another stream, after the training work so far; the lock stays open
be several at a time         until the copy is complete
===========================  ==========================================================================================
"""

from collections import deque
from collections.abc import Callable, Hashable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.compression.generators import Key, encoding
from lightning_gossip.exchange.asynchronous.agreement import Message
from lightning_gossip.replica.snapshots.anchor import Anchor
from lightning_gossip.replica.snapshots.chunks import HOST, beside_training, empty_bytes
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout
from lightning_gossip.replica.snapshots.segments import FlatValues
from lightning_gossip.replica.snapshots.staging import StagedSnapshot, Staging
from lightning_gossip.transport.gpu import selected
from lightning_gossip.transport.header import Header
from lightning_gossip.transport.pinned_memory import host_bytes

OWN = "own"
"""Key of the snapshot for this rank's request, or for the one exchange that it has accepted."""

_SPARE = 2
"""Released buffers that are kept for reuse, because the first write to new memory is slow."""


@dataclass(frozen=True)
class CurrentParameters:
    """Exchanged parameters with their values at the beginning of ``step``, which do not change until the update.

    Attributes:
        step: step of this rank.
        version: number of changes so far, by the end of a step or by an exchange applied between two steps.
        layout: layout of a snapshot.
        tensors: parameters by name.
        anchor: see :mod:`~lightning_gossip.replica.snapshots.anchor`.
        stream: the CUDA stream on which the parameters change; None on the CPU.
        key: seeds a random codec.
        flat_anchor: the anchor in ``layout``; None without one.
    """

    step: int
    version: int
    layout: FlatLayout
    tensors: Mapping[str, Tensor]
    anchor: Anchor
    stream: Any = None
    key: Key = ()
    flat_anchor: FlatValues | None = None

    @property
    def device(self) -> torch.device:
        """Device of the parameters."""
        return HOST if self.stream is None else self.stream.device

    def pack(self, buffer: FlatBuffer, values: Mapping[str, Tensor] | FlatValues | None = None) -> None:
        """Write the snapshot to ``buffer``; with ``values``, such as those after an outer step, in place of its own."""
        with encoding(self.key):
            buffer.pack(values or self.tensors, self.flat_anchor)


@dataclass(frozen=True)
class Snapshot:
    """A copy of the parameters at the beginning of a step; with ``staged``, it is still on its way to ``buffer``."""

    of: CurrentParameters
    buffer: FlatBuffer
    staged: StagedSnapshot | None = None

    @property
    def step(self) -> int:
        """Step of the snapshot; see :class:`CurrentParameters`."""
        return self.of.step

    @property
    def payload(self) -> Tensor:
        """Data to send, 1-D, uint8."""
        return self.buffer.storage

    @property
    def fingerprint(self) -> int:
        """Fingerprint of names, shapes, dtypes and anchor."""
        return self.buffer.layout.fingerprint ^ self.of.anchor.fingerprint

    def header(self, message: Message, number: int = 0) -> Header:
        """Return the message header for the snapshot; ``number``: see :class:`~.agreement.Outgoing`."""
        return Header(message, self.step, self.buffer.layout.nbytes, self.fingerprint, number, self.of.version)


class Buffers:
    """Host memory for the snapshots of one rank, by their purpose, and one snapshot's memory on a GPU.

    Args:
        stages: whether the snapshot for this rank's exchange passes through the GPU's memory.
    """

    def __init__(self, stages: bool) -> None:
        self._stages = stages
        self._on_host: dict[Hashable, FlatBuffer] = {}
        self._spare: deque[FlatBuffer] = deque(maxlen=_SPARE)
        self._staging = Staging()
        self._on_device: FlatBuffer | None = None

    def on_host(self, key: Hashable, current: CurrentParameters) -> FlatBuffer:
        """Return the buffer for a purpose, which one thread uses at a time."""
        buffer = self._on_host.get(key)
        layout = current.layout
        device = current.device
        if buffer is None:
            with suppress(IndexError):
                buffer = self._on_host[key] = self._spare.pop()
        if buffer is None or buffer.layout.fingerprint != layout.fingerprint:
            # huge pages for the CPU, locked ones for a GPU
            memory = empty_bytes(layout.nbytes, HOST) if device == HOST else host_bytes(layout.nbytes, device)
            buffer = self._on_host[key] = FlatBuffer(layout, memory)
        return buffer

    def release(self, key: Hashable) -> None:
        """Free the buffer for a purpose, so that memory does not grow with the number of partners."""
        if (buffer := self._on_host.pop(key, None)) is not None:
            self._spare.append(buffer)

    def take(self, key: Hashable, current: CurrentParameters, write: Callable[[FlatBuffer], None]) -> Snapshot:
        """Take a snapshot with ``write``; the caller prevents changes of the parameters."""
        buffer = self.on_host(key, current)
        layout = current.layout
        device = current.device
        if key != OWN or not self._stages or device == HOST:
            with beside_training(device, after=current.stream):
                write(buffer)
            return Snapshot(current, buffer)
        with selected(device), torch.get_device_module(device).stream(current.stream):
            self._staging.before_packing()
            if self._on_device is None or self._on_device.layout is not layout:
                self._on_device = FlatBuffer.empty(layout, device)
            write(self._on_device)
            staged = self._staging.stage(self._on_device, buffer.storage, partners=int(not layout.narrows))
            return Snapshot(current, buffer, staged)

    def close(self) -> None:
        """Release the memory, once no copy uses it."""
        self._staging.settle()
        self._staging.close()
        self._on_host = {}
        self._on_device = None
        self._spare.clear()


@dataclass(frozen=True)
class Received:
    """Snapshot of a partner (1-D, uint8) at the beginning of its step; see :class:`CurrentParameters`."""

    rank: int
    step: int
    version: int
    payload: Tensor


@dataclass(frozen=True)
class Agreed:
    """An exchange to apply: this rank's snapshot and the received ones, in ascending rank."""

    own: Snapshot
    received: tuple[Received, ...]
