"""What the launchers of all machines do: carry connections, answer their ranks, and handle signals."""

from __future__ import annotations

import asyncio
import math
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from lightning_gossip.host import forwarding
from lightning_gossip.tools.run.ports import Mirrors, address_of, ports_at
from lightning_gossip.tools.run.ranks import GRACE, SIGNALS, environments, run_ranks
from lightning_gossip.tools.run.streams import Stream, dial

PATIENCE = 5
"""Seconds in which ranks may end by themselves when the run has failed, and in which a machine counts as answering."""


def tell(text: str) -> None:
    """Print a line for the user."""
    with suppress(OSError):  # the terminal may be gone
        print(f"lightning-gossip run: {text}", file=sys.stderr, flush=True)


@dataclass(frozen=True)
class Job:
    """What the user has asked for; ``version`` is that of this package, and ``tls`` has arguments of asyncio."""

    program: Sequence[str]
    ranks: int
    host: str
    port: int
    wait: float
    timeout: float
    version: str
    tls: dict[str, Any]


class Launcher(ABC):
    """One machine's part in a run.

    Attributes:
        name, number: of the run, and of this machine in it.
        is_elastic: whether a rank has said that the run continues without lost ones.
        cause: why the run has ended for this machine; empty while it has not, and after a success.
        signal: the one that this launcher has received; else 0.
    """

    def __init__(self, job: Job) -> None:
        self.job, self.name, self.number = job, "", 0
        self.is_elastic, self.cause, self.signal = False, "", 0
        self._mirrors = Mirrors(self.carry)
        self._carried: set[Stream] = set()
        self._is_training, self._deadline = False, math.inf

    @abstractmethod
    async def take_part(self) -> None:
        """Connect with the other machines, and train."""

    @abstractmethod
    async def publish(self) -> None:
        """Tell all machines this one's ports, and wait until they have opened them."""

    @abstractmethod
    async def towards(self, machine: int) -> Stream:
        """Return an unused connection to the launcher that is next on the way to ``machine``."""

    @abstractmethod
    def leave(self, cause: str) -> None:
        """Tell the other machines that this one is about to leave before the end."""

    async def run(self) -> None:
        """Take part until the run ends, or a signal ends this launcher."""
        task = asyncio.create_task(self.take_part())
        for number in SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number, task)
        with suppress(asyncio.CancelledError):
            await task

    def _on_signal(self, number: signal.Signals, task: asyncio.Task[None]) -> None:
        """Pass the first signal on to the ranks, which need their connections to end; the second ends all at once."""
        seconds = GRACE + PATIENCE if self._is_training and not self.signal else 0
        self.signal = number
        self.leave(f"machine {self.number} was ended by {number.name}")
        asyncio.get_running_loop().call_later(seconds, task.cancel)

    def end(self, cause: str) -> None:
        """End this machine's ranks, unless they do so by themselves soon. The first cause counts."""
        self.cause, self._deadline = self.cause or cause, min(self._deadline, time.monotonic() + PATIENCE)

    def own_ports(self) -> list[int]:
        """Return the ports of the run on this machine."""
        return ports_at(address_of(self.name, self.number))

    async def mirror(self, ports: list[list[int]]) -> None:
        """Stand in for the ports of the other machines."""
        for error in await self._mirrors.update(self.name, ports):
            self.leave(f"machine {self.number} cannot go on: {error}")

    async def carry(self, machine: int, port: int, stream: Stream) -> None:
        """Connect ``stream`` with that port, until one side closes. Only the run's own ports are reached."""
        ends = {stream}
        self._carried |= ends
        try:
            if machine != self.number:
                async with asyncio.timeout(self.job.timeout):
                    other = await self.towards(machine)
                other.say("to", machine, port)
            elif port in self.own_ports():
                other = await dial(address_of(self.name, machine), port)
            else:
                return await self.publish()  # so that the next attempt is refused where it starts
            ends.add(other)
            await asyncio.gather(stream.copy_to(other), other.copy_to(stream))
        except OSError:
            pass  # the rank sees its connection close
        finally:
            self._carried -= ends
            for end in ends:
                end.close()

    async def serve_ranks(self) -> asyncio.Server:
        """Listen for what :mod:`~lightning_gossip.host.forwarding` sends."""

        async def answer(stream: Stream) -> None:
            try:
                if kind := await stream.read(1):  # the connection that ties a rank to its launcher sends nothing
                    self.is_elastic |= kind == forwarding.ELASTIC
                    await self.publish()
            finally:
                stream.close()

        name = forwarding.launcher_at(address_of(self.name, self.number))
        return await asyncio.get_running_loop().create_unix_server(lambda: Stream(answer).protocol, name)

    async def train(self, sizes: Sequence[int], store: int) -> str:
        """Run this machine's ranks, given the number of ranks of all and the store's port; return which has failed."""

        def ending() -> int:
            return self.signal or (signal.SIGTERM if time.monotonic() > self._deadline else 0)

        self._is_training = True
        failure = await run_ranks(self.job.program, environments(self.name, self.number, sizes, store), ending)
        self._is_training = False
        return failure and f"{failure} on machine {self.number}"
