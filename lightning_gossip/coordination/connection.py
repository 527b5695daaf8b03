"""One rank's connection to the run's store: heartbeats, the stop message, and waits that end when the run does.

Two threads of each rank share a further connection. One writes heartbeats (:mod:`.heartbeat`). The other, the helper
thread (:mod:`.poller`), reads the stop message, which the first rank that stops writes for all others. Every wait of
this package checks whether it has found one. Nothing here imports Lightning.

No call blocks in the store: if a wait there times out, torch logs a warning each time.
"""

import json
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import timedelta
from typing import NoReturn, override

from torch.distributed import DistNetworkError, DistStoreError, Store

from lightning_gossip.coordination.barrier import Heartbeats
from lightning_gossip.coordination.heartbeat import HEARTBEAT, Heartbeat
from lightning_gossip.coordination.link_monitor import LinkMonitor
from lightning_gossip.coordination.poller import Poller
from lightning_gossip.coordination.scaling import poll_interval
from lightning_gossip.coordination.stop import POLL, Stop, Stoppable, growing_pauses
from lightning_gossip.coordination.store.server import set_once
from lightning_gossip.coordination.store.watch import StoreWatch, why_disconnected
from lightning_gossip.host.helper_thread import ThreadOwner

log = logging.getLogger(__name__)

_STOP = "stop"


class RunConnection(Stoppable):
    """Shows the other ranks that this one is alive, and learns when the run stops.

    Args:
        connect: returns a new connection to the run's store; called once for each connection.
        timeout: how long a rank waits for another one that gives no sign of life.
        clock: returns the current step of this rank, for messages.
        raise_stop: raises the exception for a :class:`Stop` in this script.

    Attributes:
        threads: owns the helper threads of this rank, and ends them in :meth:`close`.
        link_monitor: enforces the time limits of this rank's links to other ranks.
    """

    lost_after: timedelta | None = None
    """The silence after which a rank or a link is given up, if the run continues without it."""

    def __init__(
        self,
        connect: Callable[[], Store],
        rank: int,
        world_size: int,
        timeout: timedelta,
        clock: Callable[[], int],
        raise_stop: Callable[[Stop], NoReturn],
    ) -> None:
        super().__init__(rank, clock, raise_stop)
        self.world_size = world_size
        self.timeout = timeout
        self.threads = ThreadOwner(f"rank {rank}")
        self._news_due = 0.0  # when the helper thread next calls `_read_news`
        self._store = connect()
        of_threads = connect()
        self._store_watch = StoreWatch(self._store, timeout, self._stop_without_store)
        self.link_monitor = LinkMonitor(of_threads, timeout, self.threads, self.lost_after)
        self._heartbeats = Heartbeats(self._store)
        self._watch = Heartbeats(of_threads)
        self._heartbeat = Heartbeat(of_threads, rank, self._closing, self._store_watch.answered)
        self._poller = Poller(of_threads, rank, self._closing, self._poll_store, self._on_poll_error)
        self.threads.add(self._heartbeat.thread)
        self.threads.add(self._poller.thread)

    @property
    def step(self) -> int:
        """The current step of this rank."""
        return self._clock()

    def _name(self, rank: int) -> str:
        """Return the name of ``rank`` in store keys that a later process of the same rank must not read."""
        return str(rank)

    # -- stopping -----------------------------------------------------------------------------------------------

    def stop(self, kind: str, cause: str, lost: int = -1) -> Stop:
        """Write the stop message, unless another rank has written one, and return the valid one.

        Args:
            kind, cause, lost: see :class:`Stop`; the other ranks will report the cause.
        """
        stop = Stop(kind, self.rank, self._clock(), cause, lost)
        try:
            self._receive(set_once(self._store, _STOP, json.dumps(asdict(stop))))
        except DistNetworkError, DistStoreError:
            self._lose_store()
        return self.stopped or stop

    @override
    def await_stop(self, seconds: float) -> Stop | None:
        # the helper thread of a large run may not look again within that time
        return super().await_stop(seconds + poll_interval(self.world_size))

    @contextmanager
    def reaching_store(self) -> Iterator[None]:
        """Return a context for requests to the store. If the store is gone, the run has ended, which this raises."""
        try:
            yield
        except DistNetworkError:
            self._lose_store()
            self.check()
            raise

    # -- waiting for a partner ----------------------------------------------------------------------------------

    def deadline(self) -> float:
        """Return the deadline (of :func:`time.monotonic`) for a partner that gives a sign of life."""
        return time.monotonic() + self.timeout.total_seconds()

    def is_overdue(self, deadline: float) -> bool:
        """Whether a :meth:`deadline` has passed, and no slow transfer is under way that may hold up the partner."""
        return time.monotonic() >= deadline and not self.link_monitor.has_progress()

    def poll_partner[T](self, condition: Callable[[], T | None], longest: float = POLL / 10) -> T | None:
        """Do what :meth:`poll` does, until the partner :meth:`is_overdue`."""
        deadline = self.deadline()
        pauses = growing_pauses(longest)
        while (found := self.poll_with(pauses, condition, time.monotonic() + POLL)) is None:
            if self.is_overdue(deadline):
                break
        return found

    # -- the end ------------------------------------------------------------------------------------------------

    def close(self, grace: float = 10.0) -> None:
        """Leave the run. The rank that holds the store (rank 0) waits up to ``grace`` seconds for the others to leave.

        After an error they still have to read the stop message. Ranks without a heartbeat are not waited for.
        """
        if self._closing.is_set():
            return
        if self.rank:  # the store may end once this rank has left, and torch prints a stack for a request to it
            self._end_threads()
        try:
            self._store.set(f"gone/{self._name(self.rank)}", "1")
            self._leave(grace)
        except (DistNetworkError, DistStoreError) as error:
            log.debug("rank %d left a run whose store is gone: %s", self.rank, error)
        if not self.rank:
            self._end_threads()
        self._store_watch.close(*self.stopped.origin if self.stopped else ())

    def _end_threads(self) -> None:
        self._closing.set()
        self.threads.close()

    def _leave(self, grace: float) -> None:
        """Wait up to ``grace`` seconds for the others, if this process holds the store."""
        self._store.add("left", 1)
        deadline = time.monotonic() + grace
        while self.rank == 0 and self._store.add("left", 0) < self.world_size and time.monotonic() < deadline:
            staying = (rank for rank in range(1, self.world_size) if not self._store.check([f"gone/{rank}"]))
            if all(self._heartbeats.silence(rank) > 3 * HEARTBEAT for rank in staying):
                return
            self._closing.wait(0.01)

    # -- the helper thread --------------------------------------------------------------------------------------

    def _poll_store(self, store: Store) -> None:
        """Read the store, with the threads' connection."""
        if time.monotonic() >= self._news_due:
            self._news_due = time.monotonic() + poll_interval(self.world_size)
            self._read_news(store)

    def _read_news(self, store: Store) -> None:
        """Read what other ranks may write at any time."""
        if self.stopped is None and store.check([_STOP]):
            self._receive(store.get(_STOP))

    def _on_poll_error(self, error: Exception) -> None:
        if isinstance(error, DistNetworkError | DistStoreError):
            self._lose_store()
        else:
            self.stop_locally("error", f"its helper thread raised {type(error).__name__}: {error}")

    def _receive(self, value: bytes) -> None:
        self.stopped = Stop(**json.loads(value))

    def _lose_store(self) -> None:
        if self.stopped is not None or self._closing.is_set():
            return
        cause, store = why_disconnected(self._store)
        if store is not None and self.lost_after is None:  # else the others would wait for this rank until the timeout
            with suppress(DistNetworkError):
                if store.check([f"alive/{self.rank}"]):  # a new store may have taken the port
                    stop = Stop("external", self.rank, self._clock(), cause)
                    self._receive(set_once(store, _STOP, json.dumps(asdict(stop))))
        self._stop_without_store(cause)

    def _stop_without_store(self, cause: str) -> None:
        if self.stopped is None:
            self.stopped = Stop("error", -1, self._clock(), cause)
