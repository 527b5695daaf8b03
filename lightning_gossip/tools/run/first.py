"""The launcher of machine 0: it has the open port, holds the store, and relays between the other machines."""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from collections import deque
from dataclasses import dataclass, field
from datetime import timedelta
from weakref import WeakSet

from lightning_gossip.coordination.store.server import listen
from lightning_gossip.tools.run.launcher import PATIENCE, Job, Launcher, tell
from lightning_gossip.tools.run.ports import address_of
from lightning_gossip.tools.run.ranks import GRACE
from lightning_gossip.tools.run.streams import Stream, admit, spawn, until

_STAY = 60
"""Seconds for which machine 0 waits for a silent machine after its own ranks have ended."""


@dataclass
class _Machine:
    """A machine that has joined; ``token`` names its launcher, also after it has dialed again."""

    token: str
    control: Stream
    offered: asyncio.Queue[Stream] = field(default_factory=asyncio.Queue)  # unused connections to it
    streams: WeakSet[Stream] = field(default_factory=WeakSet)
    asked: deque[float] = field(default_factory=deque)  # when it was sent the ports that it has not confirmed yet

    def is_silent(self, seconds: float) -> bool:
        return bool(self.asked) and time.monotonic() - self.asked[0] > seconds


class First(Launcher):
    """Machine 0 of a run of ``machines``, which the others reach through ``listener``."""

    def __init__(self, job: Job, machines: int, listener: socket.socket) -> None:
        super().__init__(job)
        self.name, self._listener = secrets.token_hex(8), listener
        self._others: dict[int, _Machine] = {}
        self._sizes = [job.ranks] * machines
        self._ports: list[list[int]] = [[] for _ in range(machines)]
        self._store = listen(address_of(self.name, 0), 0, timedelta(seconds=job.timeout))
        self._has_begun = False

    async def take_part(self) -> None:
        """Wait for all machines, train, and stay for as long as the others need the store and the relay."""
        await self.serve_ranks()
        await self.publish()
        spawn(admit(self._listener, self._greet, **self.job.tls))
        if not await until(lambda: not self._missing() or self.cause, self.job.wait):
            self.end(
                f"{self._missing()} of {len(self._sizes)} machines did not join within {self.job.wait:g} s."
                f" Check that they reach TCP port {self.job.port} here, or raise `--wait`"
            )
        failure, self._has_begun = "", not self.cause
        if self._has_begun:
            for other in self._others.values():
                other.control.say("start", self._sizes, self._store.port)
            if failure := await self.train(self._sizes, self._store.port):
                self._lose(failure)
        while not (self.cause or await until(lambda: all(o.is_silent(_STAY) for o in self._others.values()), 1)):
            await self.publish()
        if self.cause:
            await until(lambda: all(o.is_silent(PATIENCE) for o in self._others.values()), GRACE + 2 * PATIENCE)
        self.cause = self.cause or failure

    def end(self, cause: str) -> None:
        """End the run on all machines."""
        super().end(cause)
        for other in self._others.values():
            other.control.say("end", self.cause)
        spawn(self.publish())  # to find out which of them still answer

    leave = end

    async def publish(self) -> None:
        """Let all machines open the current ports. A run that continues without lost ranks waits for no silent one."""
        self._ports[0] = self.own_ports()
        for other in self._others.values():
            other.asked.append(time.monotonic())
            other.control.say("ports", self._ports, self.is_elastic)
        await self.mirror(self._ports)
        seconds = PATIENCE if self.is_elastic or not self._has_begun else self.job.timeout
        await until(lambda: all(not o.asked or o.is_silent(seconds) for o in self._others.values()), seconds, 0.002)

    async def towards(self, machine: int) -> Stream:
        """Return one of the connections that ``machine`` has opened in advance."""
        if machine not in self._others:
            raise ConnectionRefusedError
        return await self._others[machine].offered.get()

    def _missing(self) -> int:
        return len(self._sizes) - 1 - len(self._others)

    async def _greet(self, stream: Stream) -> None:
        """Serve a connection whose other end has proved the secret."""
        stream.keep_alive(self.job.timeout)
        match await stream.hear():
            case ["join", self.job.version, token, ranks, host]:
                await self._serve(_Machine(token, stream), ranks, host)
            case ["join", version, *_, host]:
                tell(text := f"{host} has lightning-gossip {version}, machine 0 {self.job.version}. Install the same")
                stream.say("end", text)
            case [kind, number, token] if number in self._others and self._others[number].token == token:
                self._others[number].streams.add(stream)
                stream.say("accepted")
                if kind == "offer":
                    self._others[number].offered.put_nowait(stream)
                    return
                if message := await stream.hear():
                    await self.carry(message[1], message[2], stream)
        stream.close()

    async def _place(self, token: str, ranks: int) -> int:
        """Return a number for a machine that joins: its own, a free one, or that of a silent one; 0 without any."""
        fitting = [k for k, size in enumerate(self._sizes) if k and (not self._has_begun or size == ranks)]
        own = [k for k, other in self._others.items() if other.token == token]
        if not own and self._has_begun and not self.is_elastic:
            return 0
        if not own and self._others.keys() >= set(fitting):
            await self.publish()
        silent = [k for k in fitting if k in self._others and self._others[k].is_silent(PATIENCE)]
        number = next(iter(own or [k for k in fitting if k not in self._others] or silent), 0)
        self._drop(number, is_lost=True)
        return number

    async def _serve(self, machine: _Machine, ranks: int, host: str) -> None:
        """Give a machine a place, and pass on its ports until it leaves."""
        control, number = machine.control, await self._place(machine.token, ranks)
        if self.cause or not number:
            control.say("end", self.cause or f"the run has no free place for a machine with {ranks} rank(s)")
            return
        self._others[number], self._sizes[number] = machine, ranks
        began, news = time.monotonic(), f"machine {number} ({host}, {ranks} rank(s)) has joined"
        control.say("welcome", self.name, number)
        spawn(self.publish())
        if self._has_begun:
            control.say("start", self._sizes, self._store.port)
        while (message := await control.hear()) and self._others.get(number) is machine:
            match message:
                case ["welcomed"]:
                    missing = f"waiting for {self._missing()} more" if self._missing() else "all are here"
                    tell(f"{news}, round trip {1000 * (time.monotonic() - began):.0f} ms; {missing}")
                case ["opened"]:
                    machine.asked.popleft()
                case ["publish", ports, is_elastic]:
                    self._ports[number], self.is_elastic = ports, self.is_elastic or is_elastic
                    spawn(self.publish()).add_done_callback(lambda _: control.say("published"))
                case ["leaving", cause]:
                    self._lose(cause)
                case ["left"]:
                    control.say("end", self.cause)
                    self._drop(number, is_lost=False)
        if self._others.get(number) is machine:
            self._drop(number, is_lost=True)

    def _drop(self, number: int, is_lost: bool) -> None:
        """Free the place of a machine, if it has one, and close its ports everywhere."""
        if other := self._others.pop(number, None):
            self._ports[number] = []
            spawn(self.publish())
            for stream in other.streams:
                stream.abort()
            if is_lost:
                other.control.abort()
                self._lose(f"the connection to machine {number} was lost")

    def _lose(self, cause: str) -> None:
        """End the run, unless it can do without a machine, or still waits for machines."""
        if self._has_begun and not self.is_elastic:
            self.end(f"{cause}. Only a training with `min_replicas` continues then")
        elif not self.cause:
            tell(cause)
