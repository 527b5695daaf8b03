"""Detection of a rank that is alive but makes no progress, for example because its DataLoader or its GPU hangs.

Heartbeats come from a thread of their own, so they continue in such a rank. Its step counter does not identify it
either, because the ranks that wait for it stand still too. Each rank therefore watches itself: if it has not finished a
batch or a barrier for a while, its stack shows whether it waits for other ranks. Only the stack also shows the waits
inside gloo, including those of the training script's own collectives.

Two cases look the same whether the rank hangs or waits: the backward pass of a replica with several ranks, and a GPU
that does not finish its kernels, which may be NCCL's. They get twice the time, so that a rank which certainly hangs
fails first.
"""

import logging
import math
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from types import FrameType
from typing import NamedTuple

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.host.helper_thread import HelperThread, end_threads
from lightning_gossip.host.hung_thread import (
    current_frame,
    exit_now,
    interruptible,
    module_of,
    outside_standard_library,
)

log = logging.getLogger(__name__)

GRACE = 30.0
"""Seconds in which a rank must react to :class:`NoProgress`. After that, its process exits without cleaning up."""
_REPORT = 2.0
"""Seconds in which the other ranks read the cause, before a process that may hold the store exits."""
_REPLICA_COLLECTIVES = ("torch.autograd", "torch.nn.parallel", "torch.nn.modules._functions", "torch.distributed")
"""The modules in which DDP, SyncBatchNorm and FSDP wait for the other ranks of a replica."""


class NoProgress(Exception):
    """This rank has made no progress for ``progress_timeout``.

    It is not a ``RuntimeError``, because a collective that raises one is repeated.
    """


class Progress(NamedTuple):
    """How far a rank has come: its step, its count of batches and barriers, and the thread that trains."""

    step: int
    events: int
    thread: int


class Watchdog:
    """Reports a stall of this rank to the ranks that wait for it, and ends the rank after ``progress_timeout``.

    Args:
        coordinator: returns this rank's coordinator, which a joining rank may replace.
        progress: returns how far this rank has come.
        progress_timeout: None if a stalled rank never fails.
        report_failure: tells the other ranks that this one has failed, with the cause.
        waits: prefixes of the modules in which a blocked thread waits for other ranks or for the store.

    Attributes:
        has_siblings: whether several ranks train this rank's replica.
        is_device_busy: returns whether the device has unfinished work.
        after_stop: called while this rank has not reacted to a stop of the run, with the seconds since then, and with
            whether it may be in a collective of its replica.
    """

    def __init__(
        self,
        coordinator: Callable[[], Coordinator],
        progress: Callable[[], Progress],
        progress_timeout: timedelta | None,
        report_failure: Callable[[str], object],
        waits: tuple[str, ...],
    ) -> None:
        self._coordinator = coordinator
        self._progress = progress
        self._report_failure = report_failure
        self._rank = coordinator().rank
        self._timeout = coordinator().timeout.total_seconds()
        self._limit = math.inf if progress_timeout is None else progress_timeout.total_seconds()
        self._last = progress()
        self._waits = waits
        self._idle = self._stalled = 0.0  # seconds since the last progress, and since the last progress or wait
        self._since_stop = 0.0
        self._has_logged = self._awaits_device = self.has_siblings = False
        self.is_device_busy: Callable[[], bool] = lambda: False
        self.after_stop: Callable[[float, bool], None] = lambda seconds, is_in_collective: None
        self._closing = threading.Event()
        self._cleanup = ExitStack()
        self._interrupt: Callable[[Exception], None] = lambda error: None

    def start(self) -> None:
        """Start the thread that calls :meth:`advance`."""
        if self._limit < math.inf:
            self._interrupt = self._cleanup.enter_context(interruptible())
        # not owned by the coordinator, because the watch goes on when a joining rank replaces that
        thread = HelperThread(self._run, f"watchdog-{self._rank}", self._closing.set)
        self._cleanup.callback(end_threads, [thread])  # before the signal handler is removed

    def close(self) -> None:
        """Stop watching."""
        self._closing.set()
        self._cleanup.close()

    def advance(self, seconds: float) -> str | None:
        """Check the rank, ``seconds`` after the last check; return the cause if it has failed."""
        coordinator = self._coordinator()
        stalls = coordinator.stalls
        self._idle += seconds
        self._stalled += seconds
        if (progress := self._progress()) != self._last:
            self._last, self._idle = progress, 0.0
        frame = current_frame(progress.thread) if self._idle else None
        module = "" if frame is None else module_of(outside_standard_library(frame))
        is_waiting = module.startswith(self._waits)
        # not in torch's collectives, where NCCL keeps the device busy for as long as another rank works
        self._awaits_device = is_waiting and not module.startswith("torch.") and self.is_device_busy()
        if coordinator.stopped is not None:
            self.after_stop(self._since_stop, module.startswith(_REPLICA_COLLECTIVES))
            self._since_stop += seconds
        if frame is None or (is_waiting and not self._awaits_device):
            self._stalled, self._has_logged = 0.0, False
            stalls.stall, stalls.waited = "", self._idle // self._timeout * self._timeout
            return None
        if self._stalled >= self._limit * (2 if self._uncertainty(frame) else 1):
            self._log_stack(frame)
            return f"it {self._describe(frame)}, and `progress_timeout` is {self._limit:g} s"
        # half of it, so that the rank is ready to answer when the others have waited for `timeout`
        if self._stalled >= self._timeout / 2:
            stalls.stall = self._describe(frame)
            # If all ranks are in a long step, none of them waits, and nothing is logged.
            if (stalls.is_awaited or coordinator.stopped is not None) and not self._has_logged:
                self._log_stack(frame)
        return None

    def _uncertainty(self, frame: FrameType) -> str:
        """Return why this rank may only be waiting; empty if it certainly is not."""
        if self._awaits_device:
            return ", where its GPU does not finish its kernels"
        may_wait = self.has_siblings and module_of(outside_standard_library(frame)).startswith(_REPLICA_COLLECTIVES)
        return ", where it may be waiting for another rank of its replica" if may_wait else ""

    def _describe(self, frame: FrameType) -> str:
        frame = outside_standard_library(frame)
        where = f"{frame.f_code.co_qualname} ({frame.f_code.co_filename}:{frame.f_lineno}){self._uncertainty(frame)}"
        return f"has made no progress for {self._stalled:.0f} s at step {self._last.step:,}, in {where}"

    def _log_stack(self, frame: FrameType) -> None:
        self._has_logged = True
        # without source lines, because the file system may be what hangs
        calls = [
            f'  File "{each.f_code.co_filename}", line {line}, in {each.f_code.co_name}'
            for each, line in traceback.walk_stack(frame)
        ]
        advice = "" if self._limit < math.inf else " Set `progress_timeout` to treat such a rank as failed."
        log.warning("rank %d %s.%s Its stack:\n%s", self._rank, self._describe(frame), advice, "\n".join(calls[::-1]))

    def _run(self) -> None:
        interval = min(1.0, self._timeout / 8, self._limit / 8)
        before = time.monotonic()
        while not self._closing.wait(interval):
            now = time.monotonic()
            # the time in which the whole process was suspended does not count
            if cause := self.advance(min(now - before, 2 * interval)):
                self._fail(cause)
            before = now

    def _fail(self, cause: str) -> None:
        self._report_failure(cause)
        if self._awaits_device:  # saving and cleaning up would wait for it too
            log.error("rank %d exits: %s", self._rank, cause)
            time.sleep(_REPORT)
            exit_now()
        self._interrupt(NoProgress(f"rank {self._rank} has failed: {cause}"))
        self._coordinator().stop_locally("error", cause)  # in case the script catches the exception and continues
        if not self._closing.wait(GRACE):
            log.error("rank %d could not be interrupted within %g s, so its process exits", self._rank, GRACE)
            exit_now()
