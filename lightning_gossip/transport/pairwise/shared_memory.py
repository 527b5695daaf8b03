"""Snapshots in anonymous shared memory, which other processes of the same host read without a copy.

The memory has no name. Other processes open its owner's file descriptor under ``/proc/<pid>/fd``. The kernel frees the
memory when the last process that maps it ends, in any way, so there is nothing to clean up. Linux only.

Each rank has one buffer with its snapshots. Three kinds of 64-bit integers tell the others which of them are valid:

=========================  ============================================================================================
integer                    written after, and read before
=========================  ============================================================================================
the version of the owner   the owner has written a snapshot and its header; then others read them
the owner's progress       the owner has written a header and some pieces; then others may begin to copy those
one for each reader        the reader has read a snapshot; then the owner overwrites it
=========================  ============================================================================================

**Memory order.** On x86 other processors see writes in their order, on ARM they may not. A Python lock does not help,
because it only orders threads that take the same lock. Therefore processes call ``flock`` on the memory's file before
they write such an integer, and after they have found one. The kernel changes the locks of a file under a lock of its
own. Of two calls one is therefore first, and the second process sees all writes before the first call. The first
call is always the writer's: a reader that called first would not have found the integer. All these locks are shared, so
no process waits for another.
"""

import ctypes
import errno
import logging
import mmap
import os
import secrets
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass
from typing import BinaryIO

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.transport.borrowed_buffer import BorrowedBuffer
from lightning_gossip.transport.header import Header
from lightning_gossip.transport.pieces import MOST, pieces
from lightning_gossip.transport.pinned_memory import lock

with suppress(ImportError):  # Windows has none, and no such memory either
    import fcntl

log = logging.getLogger(__name__)

SLOTS = 2
"""Snapshots in a shared buffer: while a slow partner still reads one, the next can be written."""

MEMFD_NAME = "lightning_gossip"
_MFD_CLOEXEC = 1
# indices of integers; there is a header per slot, then one integer per reader
_TOKEN = 0
_CLOCK = 1
_PROGRESS = 2  # the version times `MOST`, plus a number of pieces below that
_HEADERS = 3
_HEADER_WORDS = len(Header(0, 0, 0).words())
_READERS = _HEADERS + SLOTS * _HEADER_WORDS


_ERA = 2**40  # more steps than any training has


def version(header: Header) -> int:
    """Return a number that grows with every exchange, also if the step was set back (``extra``)."""
    return header.extra * _ERA + header.step


def step_of(version: int) -> int:
    """Return the step in a :func:`version`."""
    return version % _ERA


@dataclass(frozen=True, slots=True)
class Address:
    """The address of a shared buffer for other processes: four integers of 64 bits.

    Attributes:
        pid, descriptor: the process id and file descriptor of the owner; process 0 means no buffer.
        token: is also in the memory, because a process number can mean another process in another container.
        slot_bytes: size of a slot.
    """

    pid: int = 0
    descriptor: int = 0
    token: int = 0
    slot_bytes: int = 0

    @property
    def path(self) -> str:
        """The path of the memory in the file system."""
        return f"/proc/{self.pid}/fd/{self.descriptor}"

    @contextmanager
    def open(self, nbytes: int) -> Iterator[BinaryIO]:
        """Open the memory's file.

        Raises:
            OSError: if this process cannot, or if the path leads to anything but such memory of ``nbytes``.
        """
        if not os.readlink(self.path).startswith(f"/memfd:{MEMFD_NAME}"):
            raise FileNotFoundError(self.path)
        with open(self.path, "r+b", buffering=0) as file:
            if os.fstat(file.fileno()).st_size != nbytes:
                raise FileNotFoundError(self.path)
            yield file

    def to_tensor(self) -> Tensor:
        """Return the address as the tensor that is sent: 1-D, uint8."""
        return torch.tensor(astuple(self), dtype=torch.int64, device="cpu").view(torch.uint8)

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> Address:
        """Return the address in a received tensor."""
        return cls(*tensor.view(torch.int64).tolist())


ADDRESS_BYTES = Address().to_tensor().nbytes


class _Mapped:
    """The mapping of a shared buffer in one process: its integers, and the slots."""

    def __init__(self, descriptor: int, slot_bytes: int, readers: int, gpu: torch.device | None) -> None:
        memory = mmap.mmap(descriptor, _total_bytes(slot_bytes, readers))
        self.words = np.frombuffer(memory, dtype=np.int64, count=_READERS + readers)
        # a storage for each, because torch looks at its start to see whether a tensor is pinned
        starts = range(_slots_start(readers), len(memory), slot_bytes)
        self.slots = tuple(torch.frombuffer(memory, dtype=torch.uint8, count=slot_bytes, offset=at) for at in starts)
        self._gpu = gpu
        self._locked: list[tuple[int, Callable[[], object]]] = [(0, lambda: None)] * SLOTS  # bytes, and what unlocks
        self._descriptor = os.dup(descriptor)
        weakref.finalize(self, os.close, self._descriptor)
        self.synchronize()  # raises here where the system does not do that

    def synchronize(self) -> None:
        """Make what was done before this call visible to processes that call it later: see the top of this file."""
        fcntl.flock(self._descriptor, fcntl.LOCK_SH)

    def payload(self, slot: int, nbytes: int) -> Tensor:
        """Return the first bytes of a slot. For a GPU they are pinned now, because the rest may never be used."""
        payload = self.slots[slot][:nbytes]
        locked, unlock = self._locked[slot]
        if self._gpu is not None and nbytes > locked:
            unlock()  # one copy cannot span two locked ranges
            self._locked[slot] = nbytes, lock(payload, self._gpu, self)
        return payload


class LocalBuffer:
    """The shared buffer of this process, with a list of its current readers; used by one thread.

    Args:
        nbytes: the size in bytes of the largest snapshot; pages that are never written take no memory.
        readers: number of ranks.
        gpu: the GPU from which snapshots are copied, if the replica is on one.

    Raises:
        OSError: if the operating system refuses such memory to this process; see :meth:`where_possible`.
    """

    def __init__(self, nbytes: int, readers: int, gpu: torch.device | None = None) -> None:
        slot_bytes = -(-nbytes // mmap.PAGESIZE) * mmap.PAGESIZE
        descriptor = memfd_create(MEMFD_NAME)
        self.close = weakref.finalize(self, os.close, descriptor)
        """Close the descriptor: no other process can map the buffer any more; existing mappings remain."""
        os.ftruncate(descriptor, _total_bytes(slot_bytes, readers))
        self._mapped = _Mapped(descriptor, slot_bytes, readers, gpu)
        self._mapped.words[_TOKEN] = token = secrets.randbits(63)
        self.address = Address(os.getpid(), descriptor, token, slot_bytes)
        self._acquired: list[dict[int, int]] = [{} for _ in range(SLOTS)]
        self._loans = [BorrowedBuffer() for _ in range(SLOTS)]
        self.payload = self._mapped.payload
        self.slots = self._mapped.slots
        """The slots, 1-D, uint8; they keep the memory alive."""

    @classmethod
    def where_possible(cls, nbytes: int, readers: int, gpu: torch.device | None = None) -> LocalBuffer | None:
        """Return a buffer, or None if it cannot be created: in a sandbox, under a limit, on an old kernel."""
        try:
            return cls(nbytes, readers, gpu)
        except OSError as error:
            log.info("cannot create shared memory (%s): snapshots are sent over links, also on this host", error)
            return None

    def announce(self, slot: int, header: Header) -> None:
        """Publish the snapshot in ``slot`` with its ``header``."""
        self._publish(slot, header, _CLOCK, version(header))

    def announce_pieces(self, slot: int, header: Header, count: int) -> None:
        """Publish the first ``count`` pieces of a snapshot, but not all. It counts as none until :meth:`announce`."""
        self._publish(slot, header, _PROGRESS, version(header) * MOST + count)

    def _publish(self, slot: int, header: Header, place: int, value: int) -> None:
        words = self._mapped.words
        start = _HEADERS + slot * _HEADER_WORDS
        words[start : start + _HEADER_WORDS] = header.words()
        self._mapped.synchronize()
        words[place] = value

    def acquire(self, slot: int, reader: int, when: int) -> None:
        """Record that ``reader`` reads the snapshot in ``slot``, of :func:`version` ``when``, until it has finished."""
        self._acquired[slot][reader] = when

    def readers(self, slot: int) -> dict[int, int]:
        """Return the ranks that still read ``slot``, with the :func:`version` of the snapshot."""
        read = self._mapped.words[_READERS:]
        acquired = self._acquired[slot]
        self._acquired[slot] = {reader: when for reader, when in acquired.items() if read[reader] < when}
        if len(self._acquired[slot]) < len(acquired):
            self._mapped.synchronize()
        return self._acquired[slot]

    def forget(self, reader: int) -> None:
        """Release all slots for ``reader``, which is lost."""
        for acquired in self._acquired:
            acquired.pop(reader, None)

    def lend(self, slot: int, nbytes: int) -> Tensor | None:
        """Lend a slot that no rank reads; one at a time, so that exchanges keep the other."""
        if self.readers(slot) or len(self.own_slots()) < SLOTS:
            return None
        return self._loans[slot].lend(self.slots[slot], nbytes)

    def own_slots(self) -> list[int]:
        """Return the slots that are not lent; there is at least one."""
        return [slot for slot, loan in enumerate(self._loans) if not loan.lasts]

    def free_slot(self) -> int | None:
        """Return the first own slot without readers: the first one is the most likely to be in the cache."""
        return next((slot for slot in self.own_slots() if not self.readers(slot)), None)


class RemoteBuffer:
    """The shared buffer of another process, for reading; created by :meth:`open`."""

    def __init__(self, address: Address, mapped: _Mapped) -> None:
        self.address = address
        self._mapped = mapped

    @classmethod
    def open(cls, address: Address, readers: int, gpu: torch.device | None = None) -> RemoteBuffer | None:
        """Map the buffer at ``address``; None if this process cannot access it, for example from another host."""
        try:
            with address.open(_total_bytes(address.slot_bytes, readers)) as file:
                mapped = _Mapped(file.fileno(), address.slot_bytes, readers, gpu)
        except OSError:
            return None
        return cls(address, mapped) if int(mapped.words[_TOKEN]) == address.token else None

    @property
    def owner_lives(self) -> bool:
        """Whether the owner still runs and has not closed its buffer; also True if this process cannot tell."""
        try:
            os.lstat(self.address.path)
        except OSError as error:
            return error.errno not in (errno.ENOENT, errno.ESRCH)
        return True

    def has_begun(self, when: int) -> bool:
        """Whether the owner has announced the snapshot of :func:`version` ``when`` or a later one."""
        return bool(self._mapped.words[_CLOCK] >= when)

    def find(self, when: int) -> tuple[Header, Tensor] | None:
        """Return header and bytes (1-D, uint8, read-only) of the snapshot of a :func:`version`; None without one."""
        return self._find(when) if self.has_begun(when) else None

    def preview(self, expected: Header) -> tuple[Tensor | None, int]:
        """Return the snapshot with this header that the owner is still writing, and the bytes written so far."""
        when, count = divmod(int(self._mapped.words[_PROGRESS]), MOST)
        found = self._find(when) if count and when == version(expected) else None
        if found is None or found[0] != expected:
            return None, 0
        return found[1], pieces(expected.nbytes)[count - 1].stop

    def _find(self, when: int) -> tuple[Header, Tensor] | None:
        self._mapped.synchronize()
        for slot in range(SLOTS):
            start = _HEADERS + slot * _HEADER_WORDS
            header = Header(*self._mapped.words[start : start + _HEADER_WORDS].tolist())
            if version(header) == when:
                return header, self._mapped.payload(slot, header.nbytes)
        return None

    def finish(self, reader: int, when: int) -> None:
        """Tell the owner that ``reader`` has finished with the snapshot of a :func:`version` and all earlier ones."""
        self._mapped.synchronize()
        self._mapped.words[_READERS + reader] = when


def memfd_create(name: str) -> int:
    """Like :func:`os.memfd_create`, which is missing if Python was built for an old C library, as conda-forge's is."""
    if (create := getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)) is None:
        raise OSError(errno.ENOSYS, "the C library has no memfd_create")
    if (descriptor := create(name.encode(), _MFD_CLOEXEC)) < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor


def _slots_start(readers: int) -> int:
    return -(-8 * (_READERS + readers) // mmap.PAGESIZE) * mmap.PAGESIZE


def _total_bytes(slot_bytes: int, readers: int) -> int:
    return _slots_start(readers) + SLOTS * slot_bytes
