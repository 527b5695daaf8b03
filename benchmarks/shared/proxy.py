"""A TCP proxy that resets, forgets, delays and throttles connections, as routers and tunnels do."""

import asyncio
import socket
import struct
import threading
import time
from contextlib import suppress


class FaultyProxy:
    """Forwards from :attr:`port` at ``host`` to the loopback port ``target``, in a thread.

    Attributes:
        outage: ``"reset"`` or ``"silence"`` for what happens to new connections; None lets them pass.
        delay: seconds for which data is queued.
        rate: bytes per second of all connections together; None for no limit.
        forwarded: bytes so far.
    """

    def __init__(self, target: int, host: str = "127.0.0.1") -> None:
        self.outage: str | None = None
        self.rate: float | None = None
        self.delay, self.forwarded = 0.0, 0
        self._target, self._free_at = target, 0.0
        self._live: set[asyncio.StreamWriter] = set()
        self._all: list[asyncio.StreamWriter] = []
        started = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve(host, started)), daemon=True)
        self._thread.start()
        started.wait(60)

    def reset(self) -> None:
        """Reset all connections, and discard their queued data."""
        self._loop.call_soon_threadsafe(lambda: [self._reset(writer) for writer in list(self._live)])

    def forget(self) -> None:
        """Discard all further data of the current connections, without telling their ends."""
        self._loop.call_soon_threadsafe(self._live.clear)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join(60)

    async def _serve(self, host: str, started: threading.Event) -> None:
        self._loop, self._closing = asyncio.get_running_loop(), asyncio.Event()
        server = await asyncio.start_server(self._forward, host, 0)
        self.port = server.sockets[0].getsockname()[1]
        started.set()
        await self._closing.wait()
        server.close()
        for writer in self._all:
            self._reset(writer)

    def _reset(self, writer: asyncio.StreamWriter) -> None:
        self._live.discard(writer)
        with suppress(OSError):
            connection = writer.get_extra_info("socket")
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            with connection.dup() as copy, suppress(OSError):
                copy.shutdown(socket.SHUT_RDWR)  # a fork of this process may hold the socket too
            writer.transport.abort()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._all.append(writer)
        if self.outage == "silence":
            return
        with suppress(OSError, asyncio.CancelledError):
            if self.outage is None:
                answers, target = await asyncio.open_connection("127.0.0.1", self._target)
                self._all.append(target)
                self._live |= {writer, target}
                await asyncio.gather(self._copy(reader, target), self._copy(answers, writer))
                target.close()
                writer.close()
                return
        self._reset(writer)

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(64)

        async def fill() -> None:
            with suppress(OSError):
                while data := await reader.read(1 << 16):
                    await queue.put((time.monotonic() + self.delay, data))
            await queue.put((0.0, b""))

        filling = asyncio.create_task(fill())
        while (item := await queue.get())[1]:
            due, data = item
            if self.rate:
                due = self._free_at = max(due, self._free_at) + len(data) / self.rate
            await asyncio.sleep(due - time.monotonic())
            if writer in self._live and not writer.is_closing():
                writer.write(data)
                self.forwarded += len(data)
                with suppress(OSError):
                    await writer.drain()
        await filling
        if writer in self._live:
            with suppress(OSError):
                writer.write_eof()
