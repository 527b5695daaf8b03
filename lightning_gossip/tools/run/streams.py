"""Connections of launchers: lines of JSON at first, and then the bytes of two ranks."""

from __future__ import annotations

import asyncio
import json
import socket
import struct
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

Handler = Callable[["Stream"], Coroutine[Any, Any, Any]]

PROBE = 2
"""Seconds between the probes of an idle connection, which also keep routers from forgetting it."""

HANDSHAKE, HANDSHAKES = 10, 128
"""Seconds that a handshake may take, and how many run at once. OpenSSL limits the size of their messages."""

_PIECE = 1 << 18
_LAST_ACK = struct.Struct("56xI")  # `tcpi_last_ack_recv` of Linux' `tcp_info`, in milliseconds

_tasks: set[asyncio.Task[Any]] = set()  # asyncio itself refers to them only weakly


def spawn(job: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """Run ``job`` in the background."""
    _tasks.add(task := asyncio.create_task(job))
    task.add_done_callback(_tasks.discard)
    return task


async def until(condition: Callable[[], object], seconds: float, look: float = 0.05) -> bool:
    """Wait for ``condition``, at most for ``seconds``; return whether it holds."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while not condition():
                await asyncio.sleep(look)
    return bool(condition())


class Stream(asyncio.StreamReader):
    """A connection, once asyncio has been given its :attr:`protocol`; it then calls ``handle``, if there is one."""

    def __init__(self, handle: Handler | None = None) -> None:
        super().__init__(_PIECE)
        self._handle = handle
        self.protocol = asyncio.StreamReaderProtocol(self, self._connected)

    def _connected(self, _: object, writer: asyncio.StreamWriter) -> None:
        self.writer, self.socket = writer, writer.get_extra_info("socket")
        if self._handle is not None:
            spawn(self._handle(self))

    def set_exception(self, exc: object) -> None:
        """Keep what has arrived before a reset, by which gloo closes its connections; asyncio would discard it."""
        self.feed_eof()

    def keep_alive(self, seconds: float) -> None:
        """Probe the other end, and give it up after ``seconds`` of silence."""
        with suppress(OSError):  # it may have ended already
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * seconds))

    def is_silent(self) -> bool:
        """Whether the last two probes had no answer, or the connection has ended."""
        with suppress(OSError):
            info = self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_ACK.size)
            return bool(_LAST_ACK.unpack(info)[0] > 2500 * PROBE)
        return True

    def say(self, *words: Any) -> None:
        """Send a message, without waiting."""
        if not self.writer.is_closing():
            self.writer.write(json.dumps(words).encode() + b"\n")

    async def hear(self) -> list[Any]:
        """Return the next message; an empty one if the connection has ended, or has sent something else."""
        with suppress(ValueError):
            return list(json.loads(await self.readline()))
        return []

    async def copy_to(self, other: Stream) -> None:
        """Pass on all bytes, and close ``other`` after the last."""
        with suppress(OSError):
            while (data := await self.read(_PIECE)) and not other.writer.is_closing():
                other.writer.write(data)
                await other.writer.drain()
            other.close()
            await other.writer.wait_closed()

    def close(self) -> None:
        """Close after sending what is left."""
        if not self.writer.is_closing():  # a second call breaks asyncio's TLS transport
            self.writer.close()

    def abort(self) -> None:
        """Close at once."""
        self.writer.transport.abort()


async def dial(host: str, port: int, **tls: Any) -> Stream:
    """Return a connection to that port; ``tls`` are arguments of asyncio."""
    stream = Stream()
    async with asyncio.timeout(HANDSHAKE):  # `wait_for` of Python 3.11 can swallow the cancellation of its caller
        await asyncio.get_running_loop().create_connection(lambda: stream.protocol, host, port, **tls)
    return stream


async def admit(listener: socket.socket, handle: Handler, **tls: Any) -> None:
    """Call ``handle`` with each connection whose other end proves the secret.

    The oldest handshake gives way to a new one, so that idle connections lock nobody out. The pause limits the
    processor time that strangers take, and leaves each handshake some round trips.
    """
    loop = asyncio.get_running_loop()
    pending: list[asyncio.Task[None]] = []

    async def shake_hands(connection: socket.socket) -> None:
        with suppress(OSError):
            await loop.connect_accepted_socket(
                lambda: Stream(handle).protocol, connection, ssl_handshake_timeout=HANDSHAKE, **tls
            )

    listener.setblocking(False)
    while True:
        with suppress(OSError):  # such as a connection that has ended in the queue
            connection, _ = await loop.sock_accept(listener)
            pending = [*(task for task in pending if not task.done()), spawn(shake_hands(connection))]
        if len(pending) > HANDSHAKES:
            pending.pop(0).cancel()
        await asyncio.sleep(0.005)
