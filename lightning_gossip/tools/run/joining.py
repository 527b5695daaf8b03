"""The launcher of a machine that only dials."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections import deque
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from lightning_gossip.tools.run.launcher import Job, Launcher, tell
from lightning_gossip.tools.run.streams import PROBE, Stream, dial, spawn, until

LOST = "the connection to machine 0 was lost"

_SPARE = 6
"""Connections for each direction that are opened in advance, so that ranks wait for no handshake."""


class Joining(Launcher):
    """A machine's part in a run, from dialing until the run or the connection ends.

    Args:
        job: of this machine.
        token: by which machine 0 recognizes this process when it dials again.
        before: its last part, if it has lost the connection.
    """

    def __init__(self, job: Job, token: str, before: Joining | None) -> None:
        super().__init__(job)
        self._token, self._before = token, before
        self._control: Stream | None = None
        self._start: list[Any] = []
        self._streams: WeakSet[Stream] = WeakSet()
        self._spare: asyncio.Queue[Stream] = asyncio.Queue()
        self._requests: deque[asyncio.Event] = deque()  # of `publish`, which machine 0 answers in order

    async def take_part(self) -> None:
        """Join, train, and leave when the last bytes of the ranks have."""
        self._control = await self._reach()
        self._say("join", self.job.version, self._token, self.job.ranks, socket.gethostname())
        following, failure = spawn(self._follow(self._control)), ""
        if not await until(lambda: self._start or self.cause, self.job.wait):
            self.end(f"the run has not begun within {self.job.wait:g} s. Read machine 0's output, or raise `--wait`")
        if not self.cause and (failure := await self.train(*self._start)):
            self._say("leaving", failure)
        has_succeeded = not (self.cause or failure)
        await until(lambda: not self._carried or self.cause, self.job.timeout)
        self._say("left")
        await asyncio.wait([following], timeout=self.job.timeout)  # if ranks have failed by a reset, this shows it
        self.cause = "" if has_succeeded and self.cause == LOST else self.cause or failure

    def leave(self, cause: str) -> None:
        """End this machine's ranks; machine 0 decides whether the others continue."""
        self._say("leaving", cause)
        self.end(cause)

    async def publish(self) -> None:
        """Let machine 0 pass on this machine's ports."""
        self._requests.append(published := asyncio.Event())
        self._say("publish", self.own_ports(), self.is_elastic)
        await until(lambda: published.is_set() or self.cause == LOST, self.job.timeout, 0.002)

    async def towards(self, machine: int) -> Stream:
        """Return an unused connection to machine 0."""
        spawn(self._stock())
        return await self._spare.get()

    def _say(self, *words: Any) -> None:
        if self._control is not None:
            self._control.say(*words)

    async def _dial(self) -> Stream:
        self._streams.add(stream := await dial(self.job.host, self.job.port, **self.job.tls))
        stream.keep_alive(self.job.timeout)
        return stream

    async def _reach(self) -> Stream:
        """Dial until machine 0 answers. After a loss a refusal means that it has ended, and so may the run have."""
        place, before, told = f"{self.job.host}:{self.job.port}", self._before, ""
        seconds = self.job.wait if before is None else self.job.timeout * (before.is_elastic or not before._start)
        deadline = time.monotonic() + seconds
        while True:
            try:
                return await self._dial()
            except ssl.SSLCertVerificationError:
                raise OSError(f"the run at {place} has another secret. Copy the line of machine 0 again") from None
            except OSError as error:
                text = f"cannot reach machine 0 at {place} ({str(error) or 'no answer'})"
                remedy = "Start it, and open or map that TCP port to its `--port`"
                if time.monotonic() > deadline or (before and isinstance(error, ConnectionRefusedError)):
                    raise OSError(f"{LOST}, and the run has ended" if before else f"{text}. {remedy}") from None
                if not (told or before):
                    tell(told := f"{text}; trying for {seconds:g} s. {remedy}")
            await asyncio.sleep(1)

    async def _follow(self, control: Stream) -> None:
        """Do what machine 0 says, until it closes the connection."""
        is_over = False
        while message := await control.hear():
            match message:
                case ["welcome", name, number]:
                    self.name, self.number = name, number
                    control.say("welcomed")
                    tell(f"joined as machine {number}")
                    await self.serve_ranks()
                    spawn(self._watch(control))
                    for _ in range(_SPARE):
                        spawn(self._offer())
                        spawn(self._stock())
                case ["start", *start]:
                    self._start = start
                case ["ports", ports, is_elastic]:
                    self.is_elastic |= is_elastic
                    await self.mirror(ports)
                    control.say("opened")
                case ["published"]:
                    self._requests.popleft().set()
                case ["end", cause]:
                    self.end(cause)
                    is_over = True
        self.end("" if is_over else LOST)
        await self.mirror([])
        for stream in self._streams:
            stream.abort()

    async def _connect(self, kind: str) -> Stream:
        """Return a further connection that machine 0 has accepted."""
        while True:
            with suppress(OSError):
                stream = await self._dial()
                stream.say(kind, self.number, self._token)
                if await stream.hear():
                    return stream
            await asyncio.sleep(1)

    async def _offer(self) -> None:
        """Keep a connection at machine 0, through which it can reach this machine's ports."""
        while True:
            stream = await self._connect("offer")
            if message := await stream.hear():
                spawn(self.carry(message[1], message[2], stream))

    async def _stock(self) -> None:
        self._spare.put_nowait(await self._connect("spare"))

    async def _watch(self, control: Stream) -> None:
        """End ``control`` if new connections work and an old one stays silent: a router has forgotten it.

        In a cut, new ones fail too. The old one is idle, because only then does TCP probe it at a fixed interval.
        """
        idle, count = await self._connect("spare"), 0
        while count < 4:
            await asyncio.sleep(PROBE)
            count, before = 0, count
            if idle.is_silent():
                with suppress(OSError):
                    (await self._dial()).close()
                    count = before + 1
        control.abort()
