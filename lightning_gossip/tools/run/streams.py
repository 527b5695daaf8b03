"""Connections of launchers: lines of JSON at first, and then the bytes of two ranks."""

import asyncio
import errno
import json
import socket
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from ssl import SSLContext
from typing import Any
from weakref import WeakSet

from lightning_gossip.host.keepalive import keep_alive

Handler = Callable[["Stream"], Coroutine[Any, Any, Any]]

_PROBE = 5
"""Seconds between the probes of an idle connection, which keep routers from forgetting it."""

HANDSHAKE, HANDSHAKES = 10, 128
"""Seconds that a handshake may take, and how many run at once. OpenSSL limits the size of their messages."""

_NEXT_ADDRESS = 0.25
"""Seconds after which a host's next address is tried in parallel (RFC 8305)."""

_LAST_BYTES = 24 * 3600
"""Seconds that a paused receiver has to read the end of a closed connection. asyncio discards it afterwards."""

CHUNK = 1 << 18

_DATA_AFTER_CLOSE = "APPLICATION_DATA_AFTER_CLOSE_NOTIFY"

_tasks: set[asyncio.Task[Any]] = set()  # asyncio itself refers to them only weakly


def spawn(job: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """Run ``job`` in the background."""
    task = asyncio.create_task(job)
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task


async def until(condition: Callable[[], object], seconds: float | None = None, look: float = 0.05) -> bool:
    """Wait for ``condition``, at most for ``seconds``; return whether it holds."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while not condition():
                await asyncio.sleep(look)
    return bool(condition())


class Stream(asyncio.StreamReader):
    """A connection, once asyncio has been given its :attr:`protocol`; it then calls ``handle``, if there is one.

    Attributes:
        dependents: connections that :meth:`abort` closes with this one.
        error: why the connection has failed, unless one of its ends has closed or reset it.
    """

    def __init__(self, handle: Handler | None = None) -> None:
        super().__init__(CHUNK)
        self._handle = handle
        self.error: object = None
        self.dependents: WeakSet[Stream] = WeakSet()
        self.protocol = asyncio.StreamReaderProtocol(self, self._connected)

    def _connected(self, _: object, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        self.socket = writer.get_extra_info("socket")
        if self._handle is not None:
            spawn(self._handle(self))

    def set_exception(self, exc: object) -> None:
        """Keep what has arrived before a reset, by which gloo closes its connections; asyncio would discard it."""
        # TLS raises for bytes that were on their way when this end closed
        if not (isinstance(exc, ConnectionError) or getattr(exc, "reason", "") == _DATA_AFTER_CLOSE):
            self.error = exc
        self.feed_eof()

    def is_closed(self) -> bool:
        """Whether nothing more can be sent."""
        return self.writer.is_closing()

    def say(self, *words: Any) -> None:
        """Send a message, without waiting."""
        if not self.is_closed():
            self.writer.write(json.dumps(words).encode() + b"\n")

    async def hear(self, seconds: float | None = None) -> list[Any]:
        """Return the next message; an empty one if the connection ends, stays silent, or sends something else."""
        with suppress(ValueError, TimeoutError):
            async with asyncio.timeout(seconds):
                return list(json.loads(await self.readline()))
        return []

    async def copy_to(self, other: Stream) -> None:
        """Pass on all bytes, and close ``other`` after the last. Read on if it has closed: TLS cannot end otherwise."""
        while data := await self.read(CHUNK):
            if not other.is_closed():
                other.writer.write(data)
                with suppress(OSError):
                    await other.writer.drain()
        other.close()
        with suppress(OSError):
            await other.writer.wait_closed()

    def close(self) -> None:
        """Close after sending what is left."""
        if not self.is_closed():  # a second call breaks asyncio's TLS transport
            self.writer.close()

    def abort(self) -> None:
        """Close at once."""
        for stream in (self, *self.dependents):
            if stream.socket.fileno() >= 0:  # asyncio raises for a transport that has closed after a backlog
                stream.writer.transport.abort()


async def splice(one: Stream, other: Stream) -> None:
    """Pass on the bytes of each connection to the other, until both have closed."""
    await asyncio.gather(one.copy_to(other), other.copy_to(one))


async def dial(host: str, port: int, timeout: float | None = None, tls: SSLContext | None = None) -> Stream:
    """Return a connection to that port; with ``timeout``, one that ends if it is idle and unanswered for so long."""
    loop = asyncio.get_running_loop()
    stream = Stream()
    async with asyncio.timeout(HANDSHAKE):
        await loop.create_connection(
            lambda: stream.protocol,
            host,
            port,
            ssl=tls,
            ssl_shutdown_timeout=_LAST_BYTES if tls else None,
            happy_eyeballs_delay=_NEXT_ADDRESS if tls else None,
        )
    if timeout:
        # for the connections that wait to be used; sessions notice silence by themselves
        keep_alive(stream.socket, timeout, _PROBE)
    return stream


def is_refusal(error: OSError) -> bool:
    """Whether :func:`dial` has reached a host that refused or closed the connection."""
    # for a host with several addresses, asyncio joins the errors into one text
    return isinstance(error, ConnectionError) or f"[Errno {errno.ECONNREFUSED}]" in str(error)


async def serve(handle: Handler, host: str, port: int) -> asyncio.Server:
    """Call ``handle`` with each connection to that port, at which other processes of this user may listen too."""
    return await asyncio.get_running_loop().create_server(lambda: Stream(handle).protocol, host, port, reuse_port=True)


async def stream_pair() -> tuple[Stream, Stream]:
    """Return both ends of a connection within this process."""

    async def stream_of(end: socket.socket) -> Stream:
        stream = Stream()
        await asyncio.get_running_loop().connect_accepted_socket(lambda: stream.protocol, end)
        return stream

    near, far = socket.socketpair()
    return await stream_of(near), await stream_of(far)


async def dial_within(handle: Handler) -> Stream:
    """Return a connection within this process, and call ``handle`` with its other end."""
    near, far = await stream_pair()
    spawn(handle(far))
    return near


async def admit(listener: socket.socket, handle: Handler, timeout: float, tls: SSLContext) -> None:
    """Call ``handle`` with each connection whose other end proves the secret; the other arguments are :func:`dial`'s.

    The oldest handshake gives way to a new one, so that idle connections lock nobody out. The pause limits the
    processor time that strangers take, and leaves each handshake some round trips.
    """
    loop = asyncio.get_running_loop()
    secure = partial(loop.connect_accepted_socket, ssl=tls, ssl_shutdown_timeout=_LAST_BYTES)
    pending: list[asyncio.Task[None]] = []

    async def shake_hands(connection: socket.socket) -> None:
        with suppress(OSError):
            keep_alive(connection, timeout, _PROBE)  # the other end sends no reset when it gives up
            await secure(lambda: Stream(handle).protocol, connection, ssl_handshake_timeout=HANDSHAKE)

    listener.setblocking(False)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # asyncio sets it only on sockets of its own
    while True:
        with suppress(OSError):  # such as a connection that has ended in the queue
            connection, _ = await loop.sock_accept(listener)
            pending = [*(task for task in pending if not task.done()), spawn(shake_hands(connection))]
        if len(pending) > HANDSHAKES:
            pending.pop(0).cancel()
        await asyncio.sleep(0.005)
