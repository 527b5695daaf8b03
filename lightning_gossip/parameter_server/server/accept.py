"""Server of one shard: it accepts links from workers, serves each in its own thread, and ends after the last worker."""

import logging
import re
import threading
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from typing import Any

from torch.distributed import DistError, Store

from lightning_gossip.coordination.link_monitor import LinkMonitor
from lightning_gossip.host.helper_thread import HelperThread, ThreadOwner
from lightning_gossip.parameter_server.protocol import ARRIVALS, SHARD, arrival_key
from lightning_gossip.parameter_server.server.session import History, Session
from lightning_gossip.parameter_server.server.worker_registry import WorkerRegistry
from lightning_gossip.transport.header import LinkError
from lightning_gossip.transport.link import Link, reason_of
from lightning_gossip.transport.listener import incoming_peers

log = logging.getLogger(__name__)

_PEER_NAME_PATTERN = re.compile(r"[A-Za-z0-9_.-]{1,100}")


class ShardServer:
    """Serves one shard from threads of this process.

    Args:
        store: connection to the shard's store that nothing else uses.
        connect: function that returns another connection to that store; called once per link.
        device: gloo device for all links.
        timeout: time after which a silent worker is lost. Also the time that the shard waits for missing workers after
            all others have left or lost their connection.
        name: name of the shard in the log.
    """

    def __init__(
        self, store: Store, connect: Callable[[], Store], device: Any, timeout: timedelta, name: str = SHARD
    ) -> None:
        self.name = name
        self.registry = WorkerRegistry()
        self.finished = threading.Event()
        self._store = store
        self._connect = connect
        self._device = device
        self._timeout = timeout
        self._closing = threading.Event()
        self._links: dict[Link, Future[None]] = {}
        self._threads = ThreadOwner(name)
        # it has to answer within a tenth of any worker's `lost_after`
        self._monitor = LinkMonitor(store, timeout, self._threads, interval=0.2)
        self._histories: dict[str, History] = {}
        HelperThread(self._accept, f"accept-{name}", self._closing.set, self._threads)

    def close(self) -> None:
        """Stop serving, even if workers are connected."""
        self._closing.set()
        self._threads.close()

    # -- in the accepting thread ----------------------------------------------------------------------------------

    def _accept(self) -> None:
        try:
            for _, name in incoming_peers(self._store, ARRIVALS, arrival_key, self._ends):
                self._open_link(name)
        except DistError as error:
            log.error("%s: cannot reach its store; shutting down: %s", self.name, error)
        finally:
            self._threads.close()
            self._links.clear()
            self.finished.set()

    def _ends(self, pause: float) -> bool:
        if self._closing.wait(pause):
            return True
        self._close_ended_links()
        if self.registry.everybody_left():
            log.info("%s: all workers have left; shutting down", self.name)
            return True
        if self.registry.deserted_for() > self._timeout.total_seconds():
            log.warning("%s: no worker was connected for %g s; shutting down", self.name, self._timeout.total_seconds())
            return True
        return False

    def _open_link(self, name: bytes) -> None:
        peer = name.decode(errors="replace")
        if not _PEER_NAME_PATTERN.fullmatch(peer) or peer == SHARD:
            log.warning("%s: rejected a connection with the invalid name %r", self.name, peer[:100])
            return
        link = Link(self._connect(), self._device, SHARD, peer, self._timeout, self._threads, self._monitor)
        session = Session(link, self.registry, self._timeout, self._histories)
        future = link.submit(session.serve)
        future.add_done_callback(partial(self._report, session, peer))
        self._links[link] = future

    def _report(self, session: Session, peer: str, future: Future[None]) -> None:
        session.end()
        who = session.name or peer
        error = future.exception()
        if error is None:
            log.info("%s: %s disconnected", self.name, who)
        elif self._closing.is_set():
            log.info("%s: closed the link to %s while shutting down", self.name, who)
        elif isinstance(error, LinkError):
            log.warning("%s: rejected a message and closed the link to %s: %s", self.name, who, error)
        else:
            log.warning("%s: lost %s; still serving the other workers: %s", self.name, who, reason_of(error))

    def _close_ended_links(self) -> None:
        for link in [link for link, future in self._links.items() if future.done()]:
            link.close()
            del self._links[link]
