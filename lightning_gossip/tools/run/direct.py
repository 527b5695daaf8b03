"""``--direct``: connections between two launchers that bypass the relay.

A launcher dials the addresses of each node as soon as the relay names them, while the ranks still start. If one
answers, it keeps a spare connection to it. A direct connection carries these messages before the bytes of two ranks:

* ``direct`` with the names of both launchers, which the callee has ``accepted``. Private addresses repeat between
  sites, so an address may lead to another node of the run.
* ``ready``, in both directions, when a rank needs the connection. Without an answer the caller uses the relay.
* the port that the rank wants, and the opening of its session.
"""

import asyncio
import errno
import secrets
import socket
import time
from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakSet

from lightning_gossip.host.addresses import family_of
from lightning_gossip.tools.run.messages import tell
from lightning_gossip.tools.run.streams import HANDSHAKE, Handler, Stream, admit, dial, spawn, until

Address = tuple[str, int]

_PATIENCE = 3.0
"""Seconds that a rank waits for a node to answer before it uses the relay. The attempt itself lasts longer."""

_RETRY = 10.0
"""Seconds after which the next connection to an unreachable node also tries the direct path again."""


def parse_advertised(text: str) -> Address:
    """Return the host and port of ``--advertise``. An empty host stands for the address that node 0 sees."""
    host, _, port = text.rpartition(":")
    if not (port.isdecimal() and 0 < int(port) < 65536):
        raise ValueError(f"`--advertise` must be HOST:PORT or PORT, with a port from 1 to 65535; got {text!r}")
    return host.strip("[]"), int(port)


@dataclass(eq=False)
class _Peer:
    """Another node's launcher, and the connections to and from it."""

    node: int
    name: str
    addresses: Sequence[Address]
    streams: WeakSet[Stream] = field(default_factory=WeakSet)
    is_direct: bool | None = None  # None until the first attempt has ended
    tried_at: float = field(default_factory=time.monotonic)
    spare: asyncio.Task[Stream | None] = field(init=False)


class DirectPaths:
    """This node's listener, and its paths to the other nodes that have one.

    Args:
        job: the arguments of this node.
        control: the connection to the relay. All direct connections are aborted with it.
        own: the address from which this node reaches the relay.
        serve: reads a port from a connection, and carries the connection there.

    Raises:
        OSError: if it cannot listen.
    """

    def __init__(self, job: Namespace, control: Stream, own: str, serve: Handler) -> None:
        self._job = job
        self._control = control
        self._serve = serve
        self._name = secrets.token_hex(4)
        self._peers: dict[int, _Peer] = {}
        listener = _listen(job.host or own, job.port, is_mapped=job.advertise is not None)
        host, port = listener.getsockname()[:2]
        spawn(admit(listener, self._greet, job.timeout, job.server_tls)).add_done_callback(lambda _: listener.close())
        tell(f"listening at {host}:{port} for direct connections")
        control.say(
            "direct", self._name, [(own if host in ("0.0.0.0", "::") else host, port), job.advertise or ("", port)]
        )

    def update(self, listeners: Mapping[int, Sequence[Any]]) -> None:
        """Follow the relay's list, which has the name and the addresses of each launcher; nothing for a lost one."""
        for node, entry in listeners.items():
            peer = self._peers.get(node)
            if peer is not None and peer.name not in entry:
                self._peers.pop(node).spare.cancel()
                for stream in list(peer.streams):  # a node that is cut off closes nothing
                    stream.abort()
            if entry and node not in self._peers and self._name not in entry:
                self._peers[node] = peer = _Peer(node, *entry)
                peer.spare = spawn(self._open(peer))

    async def reached(self) -> list[int]:
        """Return the nodes that this one reaches directly."""
        await until(lambda: all(peer.is_direct is not None for peer in self._peers.values()), 2 * HANDSHAKE)
        return [node for node, peer in self._peers.items() if peer.is_direct]

    async def connect(self, node: int, resumes: bool = False) -> Stream | None:
        """Return a connection on which to name a port of ``node``; None if the relay must carry it."""
        if resumes:
            peer = self._peers.get(node)
            if peer is not None and peer.is_direct:
                # the spare connection has probably broken too, and so may the whole path
                _discard(peer.spare)
                peer.spare = spawn(self._open(peer))
                with suppress(TimeoutError):
                    async with asyncio.timeout(_PATIENCE):
                        return await self.connect(node)
                return None
        if (peer := self._peers.get(node)) is None:
            return None
        await until(lambda: peer.is_direct is not None, peer.tried_at + _PATIENCE - time.monotonic())
        if not peer.is_direct:
            if peer.spare.done() and time.monotonic() > peer.tried_at + _RETRY:
                peer.spare = spawn(self._open(peer))
            return None
        opening = peer.spare
        peer.spare = spawn(self._open(peer))
        if (line := await opening) is None:
            return None
        line.say("ready")
        if await line.hear(_PATIENCE):
            return line
        line.abort()
        tell(f"node {node} has not answered directly, so one connection to it goes through the relay")
        return None

    async def _open(self, peer: _Peer) -> Stream | None:
        """Dial all addresses of ``peer`` at once, and keep the first connection that it accepts."""
        attempts = [spawn(self._dial(peer, *address)) for address in peer.addresses]
        line = None
        try:
            with suppress(TimeoutError):
                for attempt in asyncio.as_completed(attempts, timeout=HANDSHAKE):
                    if (line := await attempt) is not None:
                        break
        finally:
            for task in attempts:
                if not task.cancel() and not task.cancelled():
                    other = task.result()
                    if other and other is not line:
                        other.abort()
        if peer.is_direct != (line is not None):
            tried = " or ".join(f"{host}:{port}" for host, port in peer.addresses)
            path = "are direct" if line else f"go through the relay, because it does not answer at {tried}"
            tell(f"connections to node {peer.node} {path}")
        peer.is_direct = line is not None
        peer.tried_at = time.monotonic()
        return line

    async def _dial(self, peer: _Peer, host: str, port: int) -> Stream | None:
        try:
            line = await dial(host, port, self._job.timeout, self._job.client_tls)
        except OSError, ValueError:  # the latter for a malformed host name
            return None
        is_accepted = False
        try:
            self._attach(line, peer)
            line.say("direct", self._name, peer.name)
            is_accepted = bool(await line.hear())
        finally:
            if not is_accepted:
                line.abort()
        return line if is_accepted else None

    async def _greet(self, line: Stream) -> None:
        """Serve a connection whose other end has proved the secret."""
        match await line.hear(HANDSHAKE):
            # the caller may have heard of this node before this node hears of the caller
            case ["direct", caller, self._name] if await until(lambda: self._named(caller), HANDSHAKE):
                self._attach(line, self._named(caller)[0])
                line.say("accepted")
                if await line.hear():
                    line.say("ready")
                    return await self._serve(line)
        return line.close()

    def _named(self, name: str) -> list[_Peer]:
        return [peer for peer in self._peers.values() if peer.name == name]

    def _attach(self, line: Stream, peer: _Peer) -> None:
        peer.streams.add(line)
        self._control.dependents.add(line)


def _discard(opening: asyncio.Task[Stream | None]) -> None:
    if not opening.cancel() and not opening.cancelled():
        line = opening.result()
        if line:
            line.abort()


def _listen(host: str, port: int, is_mapped: bool) -> socket.socket:
    """Listen at ``port``; at any free one if that is taken, unless a mapping leads to it."""
    try:
        return socket.create_server((host, port), family=family_of(host), backlog=1024)
    except OSError as error:
        if error.errno == errno.EADDRINUSE and port and not is_mapped:
            return _listen(host, 0, is_mapped)
        raise OSError(
            f"`--direct` cannot listen at {host}:{port}: {error.strerror}. Check `--host` and `--port`"
        ) from None
