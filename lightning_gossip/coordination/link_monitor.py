"""Tells a slow link from a silent one, so that ``timeout`` bounds silence and not the duration of a transfer.

Only the receiver sees bytes arrive, and a silent link looks like a partner that is still computing. An end that has
waited for a while therefore asks for the :class:`LinkStatus` of the other end, through the store:

=============================================================  ========================================================
the other end                                                  this end
=============================================================  ========================================================
has received more bytes                                        begins its ``timeout`` again
waits too, has closed, or is done with messages still missing  fails the link after about ``lost_after``, if it has one
is busy with something else, or does not answer                fails the link after ``timeout``
=============================================================  ========================================================

In synchronous schemes, a partner may be late because of a slow transfer between two other ranks. So a counter in the
store also tells all ranks that some long transfer is making progress. A transfer is long if it spans two checks, as one
payload or as many. Short transfers do not count, or ranks that keep exchanging would hide one that hangs.
"""

import json
import math
import secrets
import threading
import time
from concurrent.futures import Future
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, Literal, NamedTuple, Protocol

from torch.distributed import Store

from lightning_gossip.coordination.store.server import value_of
from lightning_gossip.coordination.store.watch import WatchedStore
from lightning_gossip.host.helper_thread import HelperThread, ThreadOwner, in_thread

_CHECKS = 10
"""The least number of checks within a time limit. Checks are counted, so that a pause of this process is no silence."""
_LATENCY = 3
"""Checks until the first answer about a wait is read."""
_PROGRESS = "links/progress"


class LinkStatus(NamedTuple):
    """What one end of a link is doing.

    Attributes:
        activity: ``"listening"`` is a wait for the next request, which may last for ever.
        waits: the number of waits that have begun.
        sent, received: numbers of messages.
        transfer: the number of the current job, or of the current request to a listening end.
        arrived: the approximate bytes of payload that this transfer has received.
    """

    activity: Literal["idle", "working", "waiting", "listening", "closed"] = "closed"
    waits: int = 0
    sent: int = 0
    received: int = 0
    transfer: int = 0
    arrived: int = 0

    def withholds(self, own: LinkStatus) -> bool:
        """Whether only the network can be what the other end, with the status ``own``, waits for."""
        return self.sent > own.received if self.activity == "idle" else self.activity != "working"


class Monitored(Protocol):
    """One end of a link; ``peer_id`` is the result of :meth:`LinkMonitor.add` at the other end, once it is known."""

    peer_id: str

    def status(self) -> LinkStatus: ...  # noqa: D102

    def fail(self, why: str) -> None: ...  # noqa: D102


@dataclass
class _Watched:
    link: Monitored
    is_synchronous: bool
    own: LinkStatus
    peer: LinkStatus | None = None
    answer: LinkStatus | None = None  # not yet looked at
    silent: int = 0  # checks without progress
    broken: int = 0  # those of them at which only the network could be the cause


class LinkMonitor:
    """Enforces the time limits of links. Its thread starts with the first link.

    Args:
        store: which the monitors of both ends use, on a connection that no other call blocks.
        timeout: how long a link may be silent.
        threads: owns the threads.
        lost_after: how long it may be silent while its peer is ready; None if a failed link cannot be replaced.
        interval: the most seconds between two checks.

    Attributes:
        own_progress_at, any_progress_at: when (by :func:`time.monotonic`) a long transfer last made progress on one of
            these links, and on any link with this store.
    """

    def __init__(
        self,
        store: Store,
        timeout: timedelta,
        threads: ThreadOwner,
        lost_after: timedelta | None = None,
        interval: float = 3.0,
    ) -> None:
        self._store: Any = store  # torch's types lack `append`
        self._threads = threads
        self._timeout = timeout.total_seconds()
        self._lost_after = math.inf if lost_after is None else lost_after.total_seconds()
        self._interval = min(interval, self._timeout / _CHECKS, self._lost_after / _CHECKS)
        self.own_progress_at = self.any_progress_at = -math.inf
        self._name = secrets.token_hex(8)
        self._added = 0
        self._progress = 0
        self._watched: dict[str, _Watched] = {}
        self._asked: set[str] = set()  # links for which the store may hold an answer
        self._lock = threading.Lock()
        self._closing = threading.Event()

    def add(self, link: Monitored, is_synchronous: bool) -> str:
        """Watch ``link`` until :meth:`remove`, and return its id. Any progress keeps a synchronous one open."""
        with self._lock:
            self._added += 1
            link_id = f"{self._name}.{self._added}"
            self._watched[link_id] = _Watched(link, is_synchronous, LinkStatus())
            if self._added == 1:
                HelperThread(self._run, "monitor", self.close, self._threads)
        return link_id

    def remove(self, link_id: str) -> None:
        """Stop watching a link that has ended."""
        self._watched.pop(link_id, None)

    def close(self) -> None:
        """Ask the thread to end."""
        self._closing.set()

    def has_progress(self) -> bool:
        """Whether some long transfer has made progress within the timeout."""
        return time.monotonic() < self.any_progress_at + self._timeout

    def _run(self) -> None:
        talking: Future[None] | None = None
        while not self._closing.wait(self._interval):
            links = self._watched.copy()
            receiving = [self._check(watched) for watched in links.values()]
            if isinstance(self._store, WatchedStore):
                self._store.watch()
            if talking is None or talking.done():  # the limits must also hold while the store is silent or gone
                talking = in_thread(partial(self._talk, links, any(receiving)), "monitor-store", self._threads)

    def _check(self, watched: _Watched) -> bool:
        """Fail the link if it has been silent for too long; return whether a long transfer is arriving on it."""
        before = watched.own
        own = watched.link.status()
        earlier, peer = watched.peer, watched.answer
        watched.own = own
        watched.peer = peer or earlier
        watched.answer = None
        receives = own.transfer == before.transfer and own.arrived > before.arrived
        if not receives and (own.activity != "waiting" or own.waits != before.waits):
            watched.silent = 0
            watched.broken = 0
            watched.peer = None
            return False
        if receives or (peer and earlier and (peer.received, peer.arrived) > (earlier.received, earlier.arrived)):
            self.own_progress_at = time.monotonic()
            watched.silent = 0
            watched.broken = 0
            return receives
        watched.silent += 1
        if peer is not None:
            watched.broken = watched.broken + 1 if peer.withholds(own) else 0
        if (watched.broken + _LATENCY) * self._interval >= self._lost_after:
            watched.link.fail(f"the connection has carried nothing for {self._lost_after:g} s, with both ends alive")
        elif watched.silent * self._interval >= self._timeout and not (watched.is_synchronous and self.has_progress()):
            watched.link.fail(f"it stayed silent for {self._timeout:g} s")
        return False

    def _talk(self, links: dict[str, _Watched], is_receiving: bool) -> None:
        """Publish progress, answer questions, and ask about the links that wait. A lost question is asked again."""
        if (progress := self._store.add(_PROGRESS, int(is_receiving))) > self._progress:
            self.any_progress_at = time.monotonic()
            self._progress = progress
        for question in set(self._take(f"links/questions/{self._name}").splitlines()):
            asker, asked = question.split()
            watched = self._watched.get(asked)
            status = watched.link.status() if watched else LinkStatus()
            self._store.set(f"links/answer/{asker}", json.dumps(status))
        while self._asked and not self._closing.is_set():
            link_id = self._asked.pop()
            answer = self._take(f"links/answer/{link_id}")
            if answer and link_id in links:
                links[link_id].answer = LinkStatus(*json.loads(answer))
        for link_id, watched in links.items():
            if watched.silent:
                peer_id = watched.link.peer_id
                if peer_id:
                    self._asked.add(link_id)
                    self._store.append(f"links/questions/{peer_id.partition('.')[0]}", f"{link_id} {peer_id}\n")

    def _take(self, key: str) -> str:
        if value := value_of(self._store, key):
            self._store.delete_key(key)
        return (value or b"").decode()
