"""The relay on node 0: it numbers the nodes that join, hosts the store, and forwards their connections.

A launcher begins each connection with one of these messages:

* ``join``: its control connection. The relay sends the ``state`` of the run every second and after each change, which
  the launcher confirms as ``seen``. The launcher sends its ``ports``, which are ``opened`` when all have seen them; the
  status of its ``ranks``; that the node or a rank has ``failed``; that the user has ``interrupted`` the run; that its
  ranks are ``saving`` after a signal; and that it has ``left``. It may also send its addresses for ``direct``
  connections. The relay's last word is ``end``.
  Launchers of other nodes send all this within a session, for which ``join`` has an opening in place of the token.
* ``call``: a connection on which it will name a node, and then say what the relay passes on to that node.
* ``offer``: a connection on which the relay will pass on a call.
* ``recall``: a call that resumes a session. The waiting offers may have broken unnoticed too, so the relay asks that
  node to ``dial`` a new connection, which begins with the ticket of that request.
"""

import asyncio
import secrets
import time
from argparse import Namespace
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from datetime import timedelta
from socket import socket
from ssl import SSLContext
from typing import Any

from lightning_gossip.coordination.store.server import listen
from lightning_gossip.tools.run.messages import PATIENCE, PATIENCE_AFTER_SIGNAL, RankStatus, State, ranks_of, tell
from lightning_gossip.tools.run.sessions import Opening, Session, Sessions
from lightning_gossip.tools.run.startup import StartBarrier, StartFailed
from lightning_gossip.tools.run.streams import HANDSHAKE, Stream, admit, dial_within, spawn, splice, until


@dataclass
class _Node:
    """A node that has joined; ``token`` names its launcher, also after it has dialed again."""

    token: str
    host: str
    control: Stream
    session: Session | None = None  # carries `control`
    address: str = ""  # from which it has connected
    offers: deque[Stream] = field(default_factory=deque)
    seen: float = 0  # when the last state that it has confirmed was sent
    known: dict[str, dict[int, Any]] = field(default_factory=dict)

    def news(self, name: str, table: dict[int, Any]) -> list[tuple[int, Any]]:
        """Return the entries that have changed since the last call. Whole tables would take quadratic traffic."""
        known = self.known.get(name, {})
        self.known[name] = dict(table)
        return [(node, entry) for node, entry in table.items() if known.get(node) != entry]

    def drop_offers(self) -> None:
        """Close the waiting offers, which may have broken together with the control connection."""
        while self.offers:
            self.offers.pop().abort()

    def has_offer(self) -> bool:
        """Whether the first of the offers is usable; a proxy may have closed idle connections."""
        while self.offers and self.offers[0].at_eof():
            self.offers.popleft().close()
        return bool(self.offers)


class Relay:
    """The middle of a run. The first node that joins is its own."""

    def __init__(self, job: Namespace, restart_count: int = 0) -> None:
        self._job = job
        # one for each run
        self._network = f"127.{2 + secrets.randbelow(250)}.{secrets.randbelow(256)}"
        self._store = listen(f"{self._network}.0", 0, timedelta(seconds=job.timeout))
        self._nodes: dict[int, _Node] = {}
        self._sizes = [0] * job.nnodes
        self._ports = {0: [self._store.port]}
        self._listeners: dict[int, list[Any]] = {}
        self._departures: Counter[int] = Counter()
        self._tickets: dict[str, asyncio.Future[Stream]] = {}
        self.sessions = Sessions(job.timeout)
        self._leaving: list[Session] = []
        self._has_begun = self._has_own_left = self._is_saving = False
        self._cause, self._lost_after = "", 0.0  # the strategy's, once a rank has said that it has `min_replicas`
        self._admitting: asyncio.Task[None] | None = None
        self._statuses: dict[int, RankStatus] = {}
        self._barrier = StartBarrier(job.wait, quiet=PATIENCE)
        self._restart_count = restart_count
        self._restarts_all = restart_count < job.max_restarts

    async def serve(self, listener: socket, tls: SSLContext) -> None:
        """Admit nodes, and keep this one until no other needs the store and the relay."""
        job = self._job
        began = time.monotonic()
        await until(lambda: self._nodes)
        self._admitting = spawn(admit(listener, self.greet, job.timeout, tls))
        try:
            while not await until(lambda: self._has_own_left and len(self._nodes) == 1, 1):
                if not self._has_begun and time.monotonic() - began > job.wait:
                    late = f"only {len(self._nodes)} of {job.nnodes} nodes have joined within {job.wait:g} s"
                    self._stop(f"{late}. Check that the others reach TCP port {job.port} here, or raise `--wait`")
                self._update()
            await until(lambda: all(session.task.done() for session in self._leaving), PATIENCE)
            self._dismiss(0)
        finally:
            for node in self._nodes.values():  # this process may live on, for a restart
                node.control.abort()

    async def greet(self, stream: Stream, session: Session | None = None, address: str = "") -> None:
        """Serve a connection whose other end has proved the secret, or one that ``session`` carries."""
        match await stream.hear(self._job.timeout):
            case ["join", self._job.version, [name, attempt, is_new], _]:
                return self._accept_session(stream, Opening(name, attempt, is_new))
            case ["join", self._job.version, token, ranks, host]:
                await self._follow(_Node(token, host, stream, session, address), ranks)
            case ["join", version, *_, host]:
                text = f"{host} has lightning-gossip {version}, node 0 {self._job.version}. Install the same"
                tell(text)
                stream.say("end", text)
            case [kind, number, token] if (node := self._nodes.get(number)) and node.token == token:
                node.control.dependents.add(stream)
                stream.say("accepted")
                if kind == "offer":
                    return node.offers.append(stream)
                if (ticket := self._tickets.pop(kind, None)) is not None:
                    return ticket.set_result(stream)
                if kind in ("call", "recall"):
                    await self._pass_on(stream, self._waiting_offer if kind == "call" else self._new_offer)
        return stream.close()

    def _accept_session(self, line: Stream, opening: Opening) -> None:
        address = (line.writer.get_extra_info("peername") or [""])[0].removeprefix("::ffff:")

        async def greet(control: Stream) -> None:
            await self.greet(control, session, address)

        line.say("accepted")
        session = self.sessions.accept(line, opening, lambda: dial_within(greet))

    async def _pass_on(self, caller: Stream, offer_of: Callable[[_Node], Awaitable[Stream | None]]) -> None:
        call = await caller.hear()
        if call:
            callee = self._nodes.get(call[0])
            if callee:
                offer = await offer_of(callee)
                if offer:
                    offer.say(*call[1:])
                    await splice(caller, offer)

    async def _waiting_offer(self, callee: _Node) -> Stream | None:
        await until(lambda: callee.has_offer() or callee.control.is_closed(), HANDSHAKE, 0.005)
        return callee.offers.popleft() if callee.offers else None

    async def _new_offer(self, callee: _Node) -> Stream | None:
        ticket = secrets.token_hex(8)
        callee.control.say("dial", ticket)
        offer = self._tickets[ticket] = asyncio.get_running_loop().create_future()
        await asyncio.wait([offer], timeout=HANDSHAKE)
        self._tickets.pop(ticket, None)
        return offer.result() if offer.done() else None

    async def _follow(self, node: _Node, ranks: int) -> None:
        """Give a node a place, and answer it until it leaves."""
        control = node.control
        number = self._place(node.token, ranks)
        if self._cause and self._restarts_all:
            return control.close()  # it connects again, and reaches the next relay
        if self._cause or number is None:
            return control.say("end", self._cause or self._why_no_place(ranks))
        self._nodes[number], self._sizes[number] = node, ranks
        if (session := node.session) is not None:
            session.node, session.on_resume = number, node.drop_offers
            session.is_dispensable = lambda: self._cause or self._spares_nodes()
        count = f"{len(self._nodes)} of {len(self._sizes)}"
        news = f"node {number} ({node.host}, {ranks} rank(s)) has joined, {count}"
        if not self._has_begun and len(self._nodes) >= (self._job.min_nodes or self._job.nnodes):
            # the world size is fixed from here on, so nodes that join later must have as many ranks as node 0
            self._sizes = [size if k in self._nodes else self._sizes[0] for k, size in enumerate(self._sizes)]
            self._has_begun = True
        self._send_state()
        while message := await control.hear(self._silence(number)):
            if self._nodes.get(number) is not node:
                break
            match message:
                case ["seen", sent]:
                    if number and not node.seen:
                        tell(f"{news}; round trip {1000 * (time.monotonic() - sent):.0f} ms")
                    node.seen = sent
                case ["ports", ports, lost_after, request]:
                    self._ports[number] = ports
                    self._lost_after = max(self._lost_after, lost_after)
                    spawn(self._confirm(node, request))
                case ["direct", name, addresses]:
                    seen_as = node.address
                    self._listeners[number] = [name, sorted({(host or seen_as, port) for host, port in addresses})]
                    self._send_state()
                case ["ranks", statuses]:
                    self._statuses |= {status.rank: status for status in map(RankStatus._make, statuses)}
                    self._update()
                case ["failed", cause, was_training]:
                    self._lose(cause, was_training)
                case ["saving"]:
                    self._is_saving = not self._spares_nodes()
                case ["interrupted", cause]:
                    self._stop(cause)
                case ["left"] if number:
                    self._dismiss(number)
                case ["left"]:
                    self._has_own_left = True
        return self._dismiss(number, is_lost=True) if self._nodes.get(number) is node else None

    def _place(self, token: str, ranks: int) -> int | None:
        """Return the number for a node that joins: its earlier one, or a free one that fits."""
        for number, node in self._nodes.items():
            if node.token == token:
                self._dismiss(number, is_lost=True)
                return number
        if len(self._nodes) == len(self._sizes) and (self._restarts_all or self._spares_nodes()):
            for number, node in self._nodes.items():
                if node.session is not None and node.session.was_reset:  # the new launcher replaces a killed one
                    self._dismiss(number, is_lost=True)
                    break
        fitting = (number for number, size in enumerate(self._sizes) if size == ranks or not self._has_begun)
        return next((number for number in fitting if number not in self._nodes and self._spares_nodes()), None)

    def _why_no_place(self, ranks: int) -> str:
        text = f"the run has no free place for a node with {ranks} rank(s)"
        free = [size for number, size in enumerate(self._sizes) if number not in self._nodes]
        return f"{text}. Join with `--nproc-per-node {free[0]}`" if free and self._spares_nodes() else text

    def _silence(self, number: int) -> float | None:
        """Return after how many seconds without a word the relay and a node give each other up, as ranks do."""
        return (self._lost_after + PATIENCE if self._lost_after else self._job.timeout) if number else None

    def _update(self) -> None:
        """Act on the status of the ranks, and send the resulting state."""
        if not self._cause:
            # no restart of all ranks is possible after one has finished, or needed if each can rejoin on its own
            if self._lost_after or any(status.exit_code == 0 for status in self._statuses.values()):
                self._restarts_all = False
            hosts = {number: node.host for number, node in self._nodes.items()}
            try:
                self._barrier.update(self._statuses, self._sizes, hosts, time.monotonic())
            except StartFailed as error:
                self._stop(str(error))
        self._send_state()

    def _send_state(self) -> float:
        """Send the state of the run to all nodes; return the time by which they confirm it."""
        state = State(
            network=self._network,
            sent=time.monotonic(),
            sizes=self._sizes if self._has_begun else [],
            store_port=self._store.port,
            stage=self._barrier.stage,
            absent=self._barrier.absent,
            notice=self._barrier.notice,
            is_training=any(status.is_training and status.exit_code is None for status in self._statuses.values()),
            tolerates_failures=self._spares_nodes(),
            restart_count=self._restart_count,
            max_restarts=self._job.max_restarts,
            restarts_all=self._restarts_all,
            cause=self._cause,
            patience=PATIENCE_AFTER_SIGNAL if self._is_saving else PATIENCE,
        )
        for number, node in self._nodes.items():
            ports = node.news("ports", self._ports)
            listeners = node.news("listeners", self._listeners)
            own = state._replace(node=number, silence=self._silence(number), ports=ports, listeners=listeners)
            node.control.say("state", *own._replace(departures=node.news("departures", self._departures)))
        return state.sent

    async def _confirm(self, asker: _Node, request: float) -> None:
        """Answer when the other nodes have opened the current ports, or are lost."""
        sent = self._send_state()
        await until(lambda: all(other is asker or other.seen >= sent for other in self._nodes.values()), look=0.002)
        asker.control.say("opened", request)

    def _spares_nodes(self) -> bool:
        """Whether the run continues without a failed node, and lets another one take its place."""
        is_elastic = self._lost_after or any(status.min_ranks for status in self._statuses.values())
        is_gathering = not self._has_begun or (self._job.min_nodes and not self._barrier.stage)
        return bool(is_elastic or is_gathering)

    def _dismiss(self, number: int, is_lost: bool = False) -> None:
        """Free the place of a node, and close its connections and ports."""
        node = self._nodes.pop(number)
        control = node.control
        self._ports[number] = []
        self._listeners[number] = []
        self._departures[number] += 1
        ranks = self._statuses.keys() & ranks_of(number, self._sizes)
        if is_lost:
            was_training = any(self._statuses[rank].is_training for rank in ranks)
            self._lose(f"the connection to node {number} was lost", was_training)
        else:
            control.say("end", self._cause)
            self._send_state()
        if node.session is None or is_lost:
            control.abort()
            if node.session is not None:
                node.session.end()
        else:  # the launcher closes the session when it has read the last word
            self._leaving = [*(session for session in self._leaving if not session.task.done()), node.session]
            node.session.task.add_done_callback(lambda _: control.abort())
        if self._spares_nodes():
            self._statuses = {rank: status for rank, status in self._statuses.items() if rank not in ranks}

    def _lose(self, cause: str, was_training: bool) -> None:
        """End the run after a failure, unless it can continue.

        Args:
            cause: what has failed.
            was_training: whether it was lost in the middle of training. ``min_replicas`` does not help before or after
                training, nor against an exception that every rank would raise.
        """
        if self._cause:
            return
        if self._spares_nodes():
            tell(cause)
        else:
            self._cause = cause
            if self._restarts_all and self._admitting is not None:
                self._admitting.cancel()  # nodes that reconnect wait in the listener's backlog for the next relay
            elif was_training and sum(self._sizes) > 1:
                self._cause += ". Set `min_replicas` to continue training after such a failure"
        self._send_state()

    def _stop(self, cause: str) -> None:
        """End the run for good."""
        self._cause, self._restarts_all = self._cause or cause, False
        self._send_state()
