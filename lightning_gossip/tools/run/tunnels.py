"""Port forwarding: carries the connections between this node's ranks and those of other nodes."""

import asyncio
import socket
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

from lightning_gossip.host import forwarding
from lightning_gossip.tools.run.direct import DirectPaths
from lightning_gossip.tools.run.messages import State
from lightning_gossip.tools.run.sessions import Opening, Session, Sessions
from lightning_gossip.tools.run.streams import Stream, dial, serve, spawn

_SPARE = 6
"""Connections for each direction that are opened in advance, so that ranks wait for no handshake."""


def ports_at(address: str) -> list[int]:
    """Return the ports at which something listens at exactly ``address``: not the services of all interfaces."""
    own = f"{int.from_bytes(socket.inet_aton(address), sys.byteorder):08X}:"
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines() if own in line)
    return [int(row[1].removeprefix(own), 16) for row in rows if row[1].startswith(own) and row[3] == "0A"]


def nodes_on_this_host(network: str, nodes: Iterable[int]) -> set[int]:
    """Return those of ``nodes`` whose launchers share this one's loopback interface."""
    sockets = Path("/proc/net/unix").read_text(errors="replace")
    return {node for node in nodes if forwarding.launcher_at(f"{network}.{node}")[1:] in sockets}


class Tunnels:
    """The forwarded ports and connections of one node.

    Args:
        state: the first one that the relay has sent.
        connect: returns a further connection of the given kind that the relay has accepted.
        publish: sends this node's current ports to all nodes.

    Attributes:
        direct: the paths that bypass the relay; None without ``--direct``.
    """

    def __init__(
        self,
        state: State,
        sessions: Sessions,
        connect: Callable[[str], Awaitable[Stream]],
        publish: Callable[[], Awaitable[None]],
    ) -> None:
        self._network = state.network
        self._address = state.address
        self._node = state.node
        self._sessions = sessions
        self._connect = connect
        self._publish = publish
        self.direct: DirectPaths | None = None
        self._mirrors: dict[tuple[int, int], asyncio.Server] = {}
        self._carrying: WeakSet[Session] = WeakSet()
        self._offers: set[Stream] = set()
        self._calls = deque(asyncio.ensure_future(connect("call")) for _ in range(_SPARE))
        for _ in range(_SPARE):
            spawn(self._offer())

    @property
    def is_idle(self) -> bool:
        """Whether all forwarded connections have closed."""
        return all(session.task.done() for session in self._carrying)

    def disconnect(self, nodes: Container[int | None]) -> None:
        """End the connections to and from ``nodes``, which have left the run."""
        for session in self._carrying:
            if session.node in nodes:
                session.end()

    def renew_spares(self) -> None:
        """Replace the connections that wait to be used, because an outage may have broken them unnoticed."""
        for line in self._offers:
            line.abort()
        for index, call in enumerate(list(self._calls)):
            if call.done() and not call.cancelled():
                call.result().abort()
                self._calls[index] = asyncio.ensure_future(self._connect("call"))

    async def mirror(self, ports: Mapping[int, list[int]]) -> None:
        """Listen at the ports of other nodes, and only there: a refusal tells ranks that a process has ended.

        Ranks reach the ports of launchers on this host by themselves, and those launchers share the other ports.
        """
        here = nodes_on_this_host(self._network, ports)
        wanted = {(node, port) for node, some in ports.items() if node not in here for port in some}
        for place in self._mirrors.keys() - wanted:
            self._mirrors.pop(place).close()
        for node, port in wanted - self._mirrors.keys():
            if (server := await self._listen(node, port)) is not None:
                self._mirrors[node, port] = server

    async def _listen(self, node: int, port: int) -> asyncio.Server | None:
        """Listen at a port of another node; return None while a rank of that node still listens there.

        The ranks of a killed launcher on this host outlive it for a moment, in which their node looks remote.
        """
        address = f"{self._network}.{node}"
        call = partial(self._call, node, port)
        try:
            return await serve(call, address, port)
        except OSError:
            if port in ports_at(address):
                return None
        # the rank may have exited between the attempt and the lookup; any other cause raises again
        return await serve(call, address, port)

    async def _call(self, node: int, port: int, rank: Stream) -> None:
        """Carry the connection of a rank to a port of another node."""
        self._carrying.add(self._sessions.open(rank, node, partial(self._dial, node, port)))

    async def _dial(self, node: int, port: int, opening: Opening) -> Stream:
        call = (port, self._node, *opening)
        line = None if self.direct is None else await self.direct.connect(node, resumes=opening.attempt > 0)
        if line:
            line.say(*call)
        else:
            line = await (self._connect("recall") if opening.attempt else self._call_relay())
            line.say(node, *call)
        return line

    async def _call_relay(self) -> Stream:
        while True:
            self._calls.append(asyncio.ensure_future(self._connect("call")))
            line = await self._calls.popleft()
            if not line.at_eof():  # a proxy may have closed an idle connection
                return line

    async def _offer(self) -> None:
        """Wait with a connection until another node wants a port."""
        line = await self._connect("offer")
        self._offers.add(line)
        call = await line.hear()
        self._offers.remove(line)
        spawn(self._offer())
        self._carry(line, call)

    async def offer_once(self, ticket: str) -> None:
        """Open the connection that the relay has asked for with ``ticket``."""
        await self.answer(await self._connect(ticket))

    async def answer(self, line: Stream) -> None:
        """Serve a connection on which another node is about to name a port."""
        self._carry(line, await line.hear(self._sessions.timeout))

    def _carry(self, line: Stream, call: list[Any]) -> None:
        match call:
            case [port, node, name, attempt, is_new]:
                opening = Opening(name, attempt, is_new)
                if session := self._sessions.accept(line, opening, partial(self._reach, port), node):
                    self._carrying.add(session)
            case _:
                line.abort()

    async def _reach(self, port: int) -> Stream:
        """Return a connection to ``port``. Only the run's own ports are reached."""
        if port in ports_at(self._address):
            with suppress(OSError):
                return await dial(self._address, port)
        await self._publish()  # so that the next attempt is refused where it starts
        raise ConnectionRefusedError
