"""Streams and events of the mock GPU, as in ``torch.cuda``; the counters; and the findings.

Operations run at once. A stream has a vector clock, which tells what it has waited for, and a time: see :func:`busy`.
All threads of a process count as one host: after any of them has waited for a stream, all may use its results.
"""

import gc
import itertools
import os
import sys
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakSet

import torch

NAME = "standin"

_PRIVATE_USE = 20  # the number of the device's type in torch

QUEUE = 1024
"""Number of kernels by which the host can be ahead of a stream."""

counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
"""Of this process. For the ``training`` thread and for all ``other`` ones: ``kernels``, ``waits``, ``copies``, and
``pageable`` or ``pinned`` ``bytes to the host`` or ``to the device``. For ``all``: ``NCCL calls``, and the most
``pinned bytes`` at one time."""

Clock = dict[int, int]

lock = threading.RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lock._at_fork_reinit)
host: Clock = {}  # what the host has waited for
after_waits: list[Callable[[], None]] = []
findings = Path()  # a file, because all processes report
_streams: list[Stream] = []
_events: WeakSet[Event] = WeakSet()
_numbers = itertools.count()


class _Thread(threading.local):
    stream: Stream | None = None
    has_selected = False
    name = "other"


_thread = _Thread()


def device() -> torch.device:
    """Return the device; within :func:`~benchmarks.shared.mock_gpu.run`."""
    return torch.device(NAME, 0)


def count(name: str, number: int = 1) -> None:
    """Add to a counter of this thread."""
    counts[_thread.name][name] += number


def report(text: str) -> None:
    """Note a finding. An exception could be swallowed by a thread or a finalizer."""
    with findings.open("a") as file:
        file.write(text + "\n")


def where() -> str:
    """Return the two innermost lines of the package that are running."""
    frame, lines = sys._getframe(1), []
    while frame is not None and len(lines) < 2:
        if (module := frame.f_globals.get("__name__", "")).startswith("lightning_gossip."):
            lines.append(f"{module.removeprefix('lightning_gossip.').replace('.', '/')}.py:{frame.f_lineno}")
        frame = frame.f_back
    return " < ".join(lines) or "the script"


def busy(seconds: float, kernels: int = 1) -> None:
    """Launch kernels that take ``seconds`` together. The host only waits if the queue is full, or when it asks to."""
    stream = current_stream()
    stream.done_at = max(stream.done_at, time.monotonic())
    for _ in range(kernels):
        stream.done_at += seconds / kernels
        stream.launched.append(stream.done_at)
    if len(stream.launched) == QUEUE:
        time.sleep(max(0.0, stream.launched[0] - time.monotonic()))


def _merge(into: Clock, other: Clock) -> None:
    for number, tick in other.items():
        into[number] = max(into.get(number, 0), tick)


class Stream:
    """As ``torch.cuda.Stream``."""

    def __init__(self, device: Any = None, priority: int = 0) -> None:
        self.number, self.device, self.done_at = next(_numbers), torch.device(NAME, 0), 0.0
        self.stream_id, self.device_index, self.device_type = self.number, 0, _PRIVATE_USE  # FSDP2 reads these
        self.clock: Clock = {self.number: 0}
        self.launched: deque[float] = deque(maxlen=QUEUE)
        self.freed: list[Any] = []  # accesses of other streams to memory that this one may get again
        _streams.append(self)

    def record_event(self, event: Event | None = None) -> Event:
        (event := event or Event()).record(self)
        return event

    def wait_event(self, event: Event) -> None:
        event.wait(self)

    def wait_stream(self, stream: Stream) -> None:
        stream.record_event().wait(self)

    def query(self) -> bool:
        return self.record_event().query()

    def synchronize(self) -> None:
        self.record_event().complete()

    def __enter__(self) -> None:
        self._context = stream(self)
        self._context.__enter__()

    def __exit__(self, *error: Any) -> None:
        self._context.__exit__(*error)


class Event:
    """As ``torch.cuda.Event``."""

    def __init__(self, *_: Any, **__: Any) -> None:
        self.clock: Clock = {}
        self.done_at = 0.0
        self._origin: tuple[int, str] | None = None

    def __del__(self) -> None:
        if self._origin is not None and self._origin[0] != os.getpid():
            report(f"abort: a forked process has destroyed an event that was recorded at {self._origin[1]}")

    def record(self, stream: Stream | None = None) -> None:
        self._origin = os.getpid(), where()
        _events.add(self)
        with lock:
            stream = stream or current_stream()
            self.clock, self.done_at = dict(stream.clock), max(stream.done_at, time.monotonic())

    def wait(self, stream: Stream | None = None) -> None:
        with lock:
            stream = stream or current_stream()
            _merge(stream.clock, self.clock)
            stream.done_at = max(stream.done_at, self.done_at)

    def query(self) -> bool:
        if is_done := time.monotonic() >= self.done_at:
            self._reach()
        return is_done

    def elapsed_time(self, end: Event) -> float:
        if max(self.done_at, end.done_at) > time.monotonic():
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return 1e3 * (end.done_at - self.done_at)

    def synchronize(self) -> None:
        needs_context("a wait for an event")
        self.complete()

    def complete(self) -> None:
        """Let the host wait."""
        count("waits")
        if (left := self.done_at - time.monotonic()) > 0:
            time.sleep(left)
        self._reach()

    def _reach(self) -> None:
        with lock:
            _merge(host, self.clock)
            for function in after_waits:
                function()


def current_stream(device: Any = None) -> Stream:
    """As ``torch.cuda.current_stream``; a new thread begins on the default stream."""
    return _thread.stream or _streams[0]


@contextmanager
def stream(chosen: Stream | None) -> Iterator[None]:
    """As ``torch.cuda.stream``."""
    before, _thread.stream = _thread.stream, chosen or _thread.stream
    try:
        yield
    finally:
        _thread.stream = before


@contextmanager
def _selecting(device: Any) -> Iterator[None]:
    before, _thread.has_selected = _thread.has_selected, True
    try:
        yield
    finally:
        _thread.has_selected = before


def set_device(device: Any = None) -> None:
    """As ``torch.cuda.set_device``; the thread counts as one that trains from now on."""
    _thread.has_selected, _thread.name = True, "training"


def _synchronize(device: Any = None) -> None:
    with lock:
        last = Event()
        for each in _streams:
            _merge(last.clock, each.clock)
            last.done_at = max(last.done_at, each.done_at)
    last.complete()


def needs_context(what: str) -> None:
    """Report a call that would take memory of the first GPU, whichever this rank has."""
    if not _thread.has_selected:
        report(f"context on the first GPU: {what} at {where()}, in a thread that has not selected its device")


def install() -> dict[str, Any]:
    """Create the default stream, and return this module's part of the device's module."""
    default = Stream()
    os.register_at_fork(after_in_child=lambda: _events and gc.collect())  # a DataLoader's worker may do so at any time
    set_device()
    calls = {each.__name__: each for each in (Stream, Event, stream, current_stream, set_device)}
    return calls | {"default_stream": lambda device=None: default, "synchronize": _synchronize, "device": _selecting}
