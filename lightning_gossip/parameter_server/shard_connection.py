"""A worker's connection to one shard. With ``min_replicas``, it replaces a link that breaks while the shard lives."""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

from torch.distributed import DistNetworkError, Store

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.link_monitor import LinkMonitor
from lightning_gossip.coordination.stop import POLL
from lightning_gossip.coordination.store.reconnecting import ReconnectingStore, interruptible_clone
from lightning_gossip.coordination.store.watch import tcp_store_of
from lightning_gossip.host.addresses import own_address
from lightning_gossip.host.helper_thread import HelperThread
from lightning_gossip.parameter_server.differences import Mirror
from lightning_gossip.parameter_server.duplex import Duplex
from lightning_gossip.parameter_server.messages import Refused, ask
from lightning_gossip.parameter_server.protocol import (
    ARRIVALS,
    SHARD,
    Answer,
    Message,
    ProtocolError,
    Setup,
    arrival_key,
)
from lightning_gossip.transport.header import Header
from lightning_gossip.transport.link import Link, link_device, reason_of

log = logging.getLogger(__name__)

_WITHOUT_EFFECT: dict[int, Message] = {
    Message.PUSH_PULL: Message.PULL,
    Message.PUSH: Message.PING,
    Message.CODED_PUSH_PULL: Message.CODED_PULL,
    Message.CODED_PUSH: Message.PING,
    Message.DUPLEX: Message.PULL,
    Message.CODED_DUPLEX: Message.CODED_PULL,
    Message.ASSIGN: Message.PING,
    Message.INITIALISE: Message.PING,
    Message.LOAD: Message.PING,
}
"""The request that a worker repeats in place of each of these, if the shard carried it out but its answer was lost."""

_Ask = Callable[[Header, Any], Answer]


@dataclass
class _Pending:
    header: Header
    payload: Callable[[], Any]
    answer: Future[Answer]


class ShardConnection:
    """Sends requests to one shard in order, and makes sure that the shard carries out each exactly once.

    Args:
        store: the store of the shard.
        worker: the number of this worker.

    Attributes:
        setup: the configuration of the shard; set it before the first request, which is a HELLO.
        link: the current link to the shard.
    """

    setup: Setup

    def __init__(self, store: Store, worker: int, coordinator: Coordinator) -> None:
        self._worker = worker
        self._coordinator = coordinator
        tcp = tcp_store_of(store)
        lost_after = coordinator.lost_after
        self._reconnects = lost_after is not None and tcp is not None  # only its port tells whether the shard lives
        if tcp is not None:
            store = ReconnectingStore(interruptible_clone(store), coordinator.timeout, lost_after)
        self._store = store
        # a shard may be on another node, while all workers are on this one
        self._device = link_device(None if tcp is None else own_address(tcp.host))
        self.monitor = LinkMonitor(store, coordinator.timeout, coordinator.threads, lost_after)
        self._lock = threading.RLock()
        self._closing = threading.Event()
        self._pending: deque[_Pending] = deque()
        self._carried_out = 0  # requests other than HELLO, as far as this worker knows
        self._active_at = time.monotonic()
        self.link = self._open_link()
        self._first_link = self.link.own
        self._ready: Link | None = self.link  # None while the link is being replaced
        self._ask: _Ask | None = None  # with the state of the current link

    @property
    def deadline(self) -> float:
        """When (by :func:`time.monotonic`) the shard will have been silent for the timeout."""
        return max(self._active_at, self.monitor.own_progress_at) + self._coordinator.timeout.total_seconds()

    def submit(self, header: Header, payload: Callable[[], Any]) -> Future[Answer]:
        """Queue a request. ``payload`` is called once, and returns the data to send or the buffer for the answer."""
        request = _Pending(header, cache(payload), Future())
        with self._lock:
            if not self._pending:
                self._active_at = time.monotonic()
            self._pending.append(request)
            self._send(request)
        return request.answer

    def hello(self) -> dict[str, Any]:
        """Return the payload of a HELLO."""
        return {"worker": self._worker, "setup": self.setup.to_json()}

    def close(self) -> None:
        """Fail all requests, without waiting for the threads."""
        with self._lock:
            self._closing.set()
            self.link.abort()
        self.monitor.close()
        if isinstance(self._store, ReconnectingStore):
            self._store.close()
        self._device = self._ask = None

    def _open_link(self) -> Link:
        number = self._store.add(ARRIVALS, 1)
        name = f"worker{self._worker}.{number}"
        self._store.set(arrival_key(number), name)
        timeout, threads = self._coordinator.timeout, self._coordinator.threads
        return Link(self._store, self._device, name, SHARD, timeout, threads, self.monitor)

    def _send(self, request: _Pending) -> None:
        if (link := self._ready) is not None:
            asks = self._ask = self._ask or _asking(link, self.setup)
            attempt = link.submit(lambda: asks(request.header, request.payload()))
            attempt.add_done_callback(partial(self._settle, link, request))

    def _settle(self, link: Link, request: _Pending, attempt: Future[Answer]) -> None:
        with self._lock:
            if link is not self._ready or request.answer.done():
                return
            if (error := attempt.exception()) is None:
                self._carried_out += request.header.kind != Message.HELLO
                self._answer(attempt.result())
            elif request is not self._pending[0]:
                return  # it shares the fate of the first one, whose error has the cause
            elif self._may_retry(error) and request.header.kind != Message.BYE:
                self._ready = self._ask = None
                HelperThread(partial(self._resume, error), "downpour-resume", self.close, self._coordinator.threads)
            else:
                self._fail(error)

    def _answer(self, answer: Answer) -> None:
        self._active_at = time.monotonic()
        self._pending.popleft().answer.set_result(answer)

    def _fail(self, error: BaseException) -> None:
        self._reconnects, self._ready = False, self.link
        while self._pending:
            self._pending.popleft().answer.set_exception(error)

    def _may_retry(self, error: BaseException) -> bool:
        is_final = not isinstance(error, RuntimeError) or isinstance(error, Refused | ProtocolError | DistNetworkError)
        return self._reconnects and not is_final and not self._closing.is_set() and time.monotonic() < self.deadline

    def _resume(self, cause: BaseException) -> None:
        """Open new links until one works, and repeat the pending requests on it."""
        while True:
            try:
                hello = self._greet_again()
                break
            except RuntimeError as error:
                if not self._may_retry(error) or self._closing.wait(POLL):
                    with self._lock:
                        self.link.abort()
                        return self._fail(error if isinstance(error, Refused) else cause)
        with self._lock:
            first, self._ready = self._pending[0], self.link
            if first.header.kind == Message.HELLO:
                self._answer(hello)
            elif hello.others > self._carried_out and first.header.kind in _WITHOUT_EFFECT:
                first.header = replace(first.header, kind=_WITHOUT_EFFECT[first.header.kind], extra=0)
            self._carried_out = hello.others
            for request in list(self._pending):
                self._send(request)
        text = "Worker %d has reconnected to parameter server shard %d. Its link had failed: %s"
        return log.warning(text, self._coordinator.rank, self.setup.shard, reason_of(cause))

    def _greet_again(self) -> Answer:
        link = self.link = self._open_link()
        hello = self.hello() | {"resumes": self._first_link}
        answer = link.submit(partial(ask, link, self.setup, Header(Message.HELLO, 0, 0), hello))
        while not wait([answer], POLL).done:
            if self._closing.is_set() or time.monotonic() > self.deadline:
                raise RuntimeError("the shard did not answer")
        return answer.result()


def _asking(link: Link, setup: Setup) -> _Ask:
    """Return the function that makes a request on ``link``, and keeps the buffers that belong to this link."""
    mirror = None if setup.wire_dtype is None else Mirror(setup)
    duplex = Duplex(link, setup, mirror)

    def asks(header: Header, value: Any) -> Answer:
        if header.kind in (Message.DUPLEX, Message.CODED_DUPLEX):
            return duplex.ask(header, value)
        return ask(link, setup, header, value) if mirror is None else mirror.ask(link, header, value)

    return asks
