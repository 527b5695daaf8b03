"""A connection to a ``TCPStore`` that is replaced when it breaks, as long as the store lives.

Requests without an answer are repeated on the new connection, so the store may get one twice. All protocols of this
package must allow that: lists ignore a repeated entry, and a counter may skip a number, as it does when a rank dies. So
no reader may wait for the key of the next number. ``tests/coordination/test_repeated_requests.py`` checks this.
"""

import logging
import math
import socket
import struct
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial, partialmethod
from operator import methodcaller
from typing import Any
from weakref import WeakKeyDictionary

from torch.distributed import DistNetworkError, PrefixStore, Store

from lightning_gossip.coordination.store.connections import Connections
from lightning_gossip.coordination.store.watch import WatchedStore, tcp_store_of, watched_stores
from lightning_gossip.host import forwarding, sockets, systems
from lightning_gossip.host.helper_thread import in_thread

log = logging.getLogger(__name__)

_IDENTITY = "lightning_gossip/store"
"""The key of a random value, which tells a store from a later one at the same port."""
_RETRY = 0.2
_CONFIRM_AFTER = 1.0
"""Seconds after which a write is confirmed, if no later request has done so."""

_ports: WeakKeyDictionary[Store, set[int]] = WeakKeyDictionary()


def interruptible_clone(store: Store) -> Store:
    """Return another connection to a ``TCPStore``, and note its socket for a :class:`ReconnectingStore`.

    torch does not reveal the socket, so all that appear meanwhile are noted.
    """
    tcp: Any = tcp_store_of(store)

    def local_ports() -> set[int]:
        # only on Linux does a copy leave the mode of a healthy socket alone
        return {each.getsockname()[1] for each in sockets.connected_to(tcp.port)} if systems.LINUX else set()

    before = local_ports()
    clone = store.clone()
    _ports[clone] = local_ports() - before
    return clone


def keep_connected(connections: Connections, timeout: timedelta, lost_after: timedelta) -> None:
    """Let ``connections`` return stores that reconnect after a break, before this rank would count as lost."""
    if tcp_store_of(connections.store) is not None and not forwarding.own_address():  # a launcher resumes them
        connections.clone = interruptible_clone
        connections.wrap = lambda prefix, connection: ReconnectingStore(connection, timeout, lost_after, prefix)


@dataclass
class _Silence:
    """The time for which a request has had no answer, without long pauses of this process.

    After a C call that has kept the GIL, the watching thread may run before the thread whose answer has arrived.
    """

    limit: float
    looked_at: float
    seconds: float = 0.0

    def is_too_long(self, now: float) -> bool:
        """Look at the request. It takes at least three looks to exceed the limit."""
        gap, self.looked_at = now - self.looked_at, now
        self.seconds += min(gap, 0.4 * self.limit)
        return self.seconds > self.limit


class ReconnectingStore(WatchedStore):
    """Passes requests on, and raises ``DistNetworkError`` only if the store has ended or stays out of reach.

    A ``PrefixStore`` does not keep this object alive, so its owner must.

    Args:
        connection: the result of :func:`interruptible_clone`, which nothing else may refer to.
        timeout: how long to try to reconnect.
        lost_after: the heartbeat timeout of the run. :meth:`watch` replaces a connection that is silent for a third of
            it.
        prefix: the prefix of all keys.
    """

    def __init__(
        self, connection: Store, timeout: timedelta, lost_after: timedelta | None = None, prefix: str = ""
    ) -> None:
        super().__init__()
        tcp: Any = tcp_store_of(connection)
        self.address = tcp.host, tcp.port
        self._timeout = timeout.total_seconds()
        self._prefix = prefix
        self._patience = math.inf if lost_after is None else lost_after.total_seconds() / 3
        self._lock = threading.RLock()
        self._closed = threading.Event()
        self._identity = b""
        self._unconfirmed: list[Callable[[Store], Any]] = []
        self._silence: _Silence | None = None  # of the current request
        self._confirmation_due = math.inf
        self._use(connection)
        watched_stores.add(self)

    def watch(self) -> None:
        """Replace a silent connection, and confirm the last writes. Call it regularly; it does not block."""
        silence = self._silence
        if silence is not None and silence.is_too_long(time.monotonic()):
            self._interrupt()
        elif time.monotonic() > self._confirmation_due and not self._closed.is_set():
            self._confirmation_due = math.inf
            in_thread(partial(self.check, [_IDENTITY]), "store-confirm")

    def close(self) -> None:
        """Make the current request and all later ones fail."""
        self._closed.set()
        if self._lock.acquire(timeout=_RETRY):  # torch prints a stack for an interrupted request
            self._lock.release()
        else:
            self._interrupt()

    def clone(self) -> Store:
        """Return an ordinary connection to the same keys."""
        return self._keys.clone()

    def _request(self, method: str, *arguments: Any, has_answer: bool = True) -> Any:
        request = methodcaller(method, *arguments)
        patience = self._patience
        with self._lock:
            deadline = time.monotonic() + self._timeout
            repeated = list[Callable[[Store], Any]]()
            while not self._closed.is_set():
                self._silence = _Silence(patience, time.monotonic())
                try:
                    with suppress(DistNetworkError):
                        return self._send(repeated, request, has_answer)
                finally:
                    self._silence = None
                self._reconnect(deadline)
                repeated, patience = self._unconfirmed, 2 * patience  # the link may only be congested
        raise DistNetworkError("the store at {}:{} has ended, or cannot be reached".format(*self.address))

    def _send(self, repeated: list[Callable[[Store], Any]], request: Callable[[Store], Any], has_answer: bool) -> Any:
        self._identity = self._identity or _identity_of(self.underlying_store)
        for write in repeated:
            write(self._keys)
        answer = request(self._keys)
        if has_answer:  # the store handles the requests of a connection in order
            self._unconfirmed, self._confirmation_due = [], math.inf
        else:
            self._unconfirmed.append(request)
            self._confirmation_due = min(self._confirmation_due, time.monotonic() + _CONFIRM_AFTER)
        return answer

    def _reconnect(self, deadline: float) -> None:
        """Replace the connection, or close this object."""
        # the first pause lets a store that is ending close its port
        while not self._closed.wait(_RETRY) and time.monotonic() < deadline:
            if (listens := sockets.probe(*self.address)) is False:
                break
            if listens:
                found = self._connect(deadline)
                if found is not None:
                    connection, identity = found
                    if self._identity not in (b"", identity):
                        break
                    self._use(connection)
                    text = "A connection to the store at %s:%d was interrupted, and has been replaced."
                    in_thread(
                        partial(log.warning, text, *self.address), "store-log"
                    )  # heartbeats must not wait for a log
                    return
        self._closed.set()

    def _connect(self, deadline: float) -> tuple[Store, bytes] | None:
        def connect() -> tuple[Store, bytes]:
            clone = interruptible_clone(self.underlying_store)
            return clone, _identity_of(clone)

        connecting = in_thread(connect, "store-connect")
        while not wait([connecting], _RETRY).done:
            if self._closed.is_set() or time.monotonic() > deadline:
                return None
        return None if connecting.exception() else connecting.result()

    def _use(self, connection: Store) -> None:
        self.underlying_store = connection
        self._keys = PrefixStore(self._prefix, connection) if self._prefix else connection

    def _interrupt(self) -> None:
        ports = _ports.get(self.underlying_store)
        for each in sockets.connected_to(self.address[1]) if ports else ():
            if ports and each.getsockname()[1] in ports:
                # closing then discards unsent requests, which must not arrive after later ones
                each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                sockets.shut_down(each)

    set: Any = partialmethod(_request, "set", has_answer=False)
    append: Any = partialmethod(_request, "append", has_answer=False)
    add: Any = partialmethod(_request, "add")
    check: Any = partialmethod(_request, "check")
    compare_set: Any = partialmethod(_request, "compare_set")
    get: Any = partialmethod(_request, "get")
    multi_get: Any = partialmethod(_request, "multi_get")
    wait: Any = partialmethod(_request, "wait")
    delete_key: Any = partialmethod(_request, "delete_key")
    deleteKey = delete_key  # noqa: N815 - the name by which a `PrefixStore` calls it


def _identity_of(store: Store) -> bytes:
    tcp: Any = tcp_store_of(store)
    return tcp.compare_set(_IDENTITY, "", uuid.uuid4().hex)
