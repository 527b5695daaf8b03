"""Who uses which memory of the mock GPU, and which pinned memory. These races are reported:

* two streams use the same memory without an order between them, and one writes
* the host uses pinned memory, or unlocks it, before it has waited for a ``non_blocking`` copy
* a stream allocates after memory of its own was freed that another stream may still use

The target of a ``non_blocking`` copy to pinned memory begins with nonsense until the host has waited. So readers
that torch does not see, such as NumPy or another process, get wrong values.
"""

import ctypes
import weakref
from dataclasses import dataclass, field
from itertools import takewhile
from types import SimpleNamespace
from typing import Any

from torch import Tensor

from benchmarks.shared.mock_gpu import streams
from benchmarks.shared.mock_gpu.streams import Clock, Stream, count, counts, current_stream, host, lock, report, where

_SPOILED = 2**16  # bytes; to keep all values aside would distort measurements of the host's memory


@dataclass(eq=False)
class _Access:
    stream: int
    tick: int
    begin: int
    end: int
    writes: bool
    where: str
    values: bytes | None = None  # of a copy to the host, until it is complete
    keeps: object = None  # the memory of the host

    def land(self) -> None:
        if self.values is not None:
            ctypes.memmove(self.begin, self.values, len(self.values))
            self.values = None


@dataclass
class _Block:
    owner: Stream
    recorded: set[int] = field(default_factory=set)  # by `record_stream`
    accesses: dict[int, dict[tuple[int, int, bool], _Access]] = field(default_factory=dict)  # by stream, oldest first

    def note(self, access: _Access) -> None:
        own, key = self.accesses.setdefault(access.stream, {}), (access.begin, access.end, access.writes)
        own.pop(key, None)
        own[key] = access

    def unordered(self, clock: Clock) -> list[_Access]:
        """Return the accesses that a stream with this clock has not waited for."""
        latest_first = (reversed(each.values()) for each in self.accesses.values())
        return [access for each in latest_first for access in takewhile(lambda a: not _is_before(a, clock), each)]


_blocks: dict[int, _Block] = {}  # of the device, by storage
_copies: list[_Access] = []  # of streams to pinned memory, for which the host has not waited
_locked: dict[int, tuple[int, int]] = {}  # by address: the size, and the bytes that it takes


def _is_before(access: _Access, clock: Clock) -> bool:
    return access.tick <= max(clock.get(access.stream, 0), host.get(access.stream, 0))


def _span(tensor: Tensor) -> tuple[int, int]:
    if tensor.is_contiguous():
        return (begin := tensor.data_ptr()), begin + tensor.nbytes
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.itemsize


def _check(earlier: list[_Access], begin: int, end: int, writes: bool, clock: Clock, who: str) -> None:
    for other in earlier:
        if other.begin < end and begin < other.end and (writes or other.writes) and not _is_before(other, clock):
            report(
                f"race: {who} {'writes' if writes else 'reads'} at {where()} what stream {other.stream} may still"
                f" {'write' if other.writes else 'read'} at {other.where}"
            )


def _block_of(tensor: Tensor) -> _Block:
    storage = tensor.untyped_storage()
    if storage._cdata not in _blocks:
        owner = current_stream()
        freed, owner.freed = owner.freed, []
        for access in freed:
            if not _is_before(access, owner.clock):
                report(f"race: {where()} may get freed memory that another stream still uses at {access.where}")
        _blocks[storage._cdata] = _Block(owner)
        weakref.finalize(storage, _free, storage._cdata)
    return _blocks[storage._cdata]


def _free(key: int) -> None:
    with lock:
        block = _blocks.pop(key)
        block.owner.freed += [
            access for access in block.unordered(block.owner.clock) if access.stream not in block.recorded
        ]


def launch(reads: list[Tensor], writes: list[Tensor], on: Stream | None = None) -> list[_Access]:
    """Note a kernel, or a copy between the device and pinned memory; return its accesses to the host."""
    on, place, of_host = on or current_stream(), where(), []
    with lock:
        on.clock[on.number] += 1
        for tensor, is_written in [(t, False) for t in reads] + [(t, True) for t in writes]:
            if not tensor.numel():
                continue
            access = _Access(on.number, on.clock[on.number], *_span(tensor), is_written, place)
            block = None if tensor.is_cpu else _block_of(tensor)
            earlier = list(_copies) if block is None else block.unordered(on.clock)
            _check(earlier, access.begin, access.end, is_written, on.clock, f"stream {on.number}")
            if block is None:
                of_host.append(access)
            else:
                block.note(access)
    return of_host


def used_by_host(tensors: list[Tensor], writes: bool) -> None:
    """Note that the host reads or writes ``tensors``."""
    with lock:
        for tensor in tensors if _copies else ():
            if tensor.is_cpu and tensor.numel():
                _check(list(_copies), *_span(tensor), writes, host, "the host")


def is_locked(address: int) -> bool:
    """Whether ``address`` is in pinned memory."""
    return any(begin <= address < begin + size for begin, (size, _) in list(_locked.items()))


def locked_bytes() -> int:
    """Return how much memory this process has pinned now."""
    return sum(taken for _, taken in list(_locked.values()))


def _lock_pages(address: int, nbytes: int, taken: int) -> int:
    streams.needs_context("page-locking")
    _locked[address] = nbytes, taken
    counts["all"]["pinned bytes"] = max(counts["all"]["pinned bytes"], locked_bytes())
    return 0


def _unregister(address: int) -> int:
    with lock:
        _check(list(_copies), address, address + _locked.pop(address)[0], True, host, "the host, which unlocks,")
    return 0


def pinned(tensor: Tensor) -> Tensor:
    """Page-lock new memory as torch's allocator does, which rounds up to a power of two."""
    storage = tensor.untyped_storage()
    _lock_pages(storage.data_ptr(), storage.nbytes(), 2 ** (storage.nbytes() - 1).bit_length())
    weakref.finalize(storage, _locked.pop, storage.data_ptr(), None)
    return tensor


def transfer(target: Tensor, source: Tensor, non_blocking: bool) -> None:
    """Copy between the host and the device."""
    here = target if target.is_cpu else source
    locked = is_locked(here.data_ptr())
    count("copies")
    count(
        f"{'page-locked' if locked else 'pageable'} bytes to the {'host' if target.is_cpu else 'device'}", here.nbytes
    )
    with lock:
        accesses = launch([source], [target])
        begin, end = _span(here)
        for other in _copies:  # they come first in the stream, or are reported
            if other.begin < end and begin < other.end:
                other.land()
        target.copy_(source)
        # CUDA stages pageable memory: it is read before the call returns, and so is written
        if non_blocking and locked:
            _copies.extend(accesses)
            for access in accesses:  # as torch's allocator does
                access.keeps = here.untyped_storage()
            if target.is_cpu and target.is_contiguous() and accesses:
                accesses[0].values = ctypes.string_at(begin, min(target.nbytes, _SPOILED))
                ctypes.memset(begin, 0x4B, len(accesses[0].values))  # not NaN, after which gossip would read again
            return
    if not non_blocking or target.is_cpu:
        current_stream().synchronize()


def _land() -> None:
    done = [copy for copy in _copies if _is_before(copy, host)]
    for copy in done:
        copy.land()
        _copies.remove(copy)


def install() -> dict[str, Any]:
    """Follow the host's waits, and return this module's part of the device's module."""
    streams.after_waits.append(_land)
    Tensor.record_stream = lambda tensor, used: _block_of(tensor).recorded.add(used.number)
    runtime = SimpleNamespace(
        cudaHostRegister=lambda address, nbytes, flags: _lock_pages(address, nbytes, nbytes),
        cudaHostUnregister=_unregister,
    )
    return {"cudart": lambda: runtime}
