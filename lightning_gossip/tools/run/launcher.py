"""What every machine does: it joins the relay, starts its ranks, and carries their connections."""

from __future__ import annotations

import asyncio
import math
import secrets
import signal
import socket
import ssl
import sys
import time
from argparse import Namespace
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

from lightning_gossip.host import forwarding
from lightning_gossip.tools.run.ranks import GRACE, environments, run_ranks
from lightning_gossip.tools.run.streams import Stream, dial, serve, spawn, splice, until

LOST = "the connection to machine 0 was lost"

PATIENCE = 5
"""Seconds that ranks get to notice a loss, and to end by themselves, before a launcher acts."""

_SPARE = 6
"""Connections for each direction that are opened in advance, so that ranks wait for no handshake."""


def tell(text: str) -> None:
    """Print a line for the user."""
    with suppress(OSError):  # the terminal may be gone
        print(f"lightning-gossip run: {text}", file=sys.stderr, flush=True)


def ports_at(address: str) -> list[int]:
    """Return the ports at which something listens at exactly ``address``: not the services of all interfaces."""
    own = f"{int.from_bytes(socket.inet_aton(address), sys.byteorder):08X}:"
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines() if own in line)
    return [int(row[1].removeprefix(own), 16) for row in rows if row[1].startswith(own) and row[3] == "0A"]


class Launcher:
    """A machine's part in a run, from dialing until the run or the connection ends. ``relay`` explains the messages.

    Args:
        job: of this machine.
        connect: returns a new connection to the relay.
        before: this machine's last part, if it has lost the connection.

    Attributes:
        cause: why the run has ended for this machine; empty while it has not, and after a success.
        signal: the one that this process has received; else 0.
    """

    def __init__(self, job: Namespace, connect: Callable[[], Awaitable[Stream]], before: Launcher | None = None):
        self._job, self._dial, self._is_back = job, connect, before is not None
        self._token: str = before._token if before else secrets.token_hex(8)
        self._may_join: bool = before is None or before._may_join
        self.cause, self.signal = "", 0
        self._address, self._number = "", 0
        self._variables: list[dict[str, str]] = []  # of each rank, once all machines are there
        self._mirrors: dict[tuple[int, int], asyncio.Server] = {}
        self._calls: deque[asyncio.Task[Stream]] = deque()
        self._carrying: WeakSet[asyncio.Task[Any]] = WeakSet()
        self._opened, self._deadline = -math.inf, math.inf

    async def run(self) -> Launcher:
        """Take part until the end, and return this launcher."""
        self._task = spawn(self._take_part())
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number)
        with suppress(asyncio.CancelledError):
            await self._task
        return self

    async def _take_part(self) -> None:
        self._control = await self._reach()
        self._control.say("join", self._job.version, self._token, self._job.ranks, socket.gethostname())
        following, failure = spawn(self._follow()), ""
        await until(lambda: self._variables or self.cause)  # the relay limits this wait and the last
        if not self.cause:
            failure = await asyncio.to_thread(run_ranks, self._job.program, self._variables, self._ending)
        if failure:
            self._control.say("leaving", f"{failure} on machine {self._number}", False)
        has_succeeded = not (self.cause or failure)
        await until(lambda: all(task.done() for task in self._carrying) or self.cause, self._job.timeout)
        self._control.say("left")
        await following  # if ranks have failed by a reset, this shows it
        self.cause = "" if has_succeeded and self.cause == LOST else self.cause or failure

    async def _reach(self) -> Stream:
        """Dial until the relay answers. After a loss, a refusal means that it has ended."""
        deadline, told = time.monotonic() + self._job.wait * self._may_join, ""
        while True:
            try:
                return await self._dial()
            except ssl.SSLCertVerificationError:
                raise OSError(f"the run at {self._job.place} has another secret. Copy the line of machine 0") from None
            except OSError as error:
                text = f"cannot reach machine 0 at {self._job.place} ({str(error) or 'no answer'})"
                remedy = "Start it, and open or map that TCP port to its `--port`"
                if time.monotonic() > deadline or (self._is_back and isinstance(error, ConnectionError)):
                    raise OSError(f"{LOST}, and the run has ended" if self._is_back else f"{text}. {remedy}") from None
            if not (told or self._is_back):
                tell(told := f"{text}; trying for {self._job.wait:g} s. {remedy}")
            await asyncio.sleep(1)

    async def _follow(self) -> None:
        """Do what the relay says, until its last word."""
        last, silence = LOST, self._job.timeout
        try:
            while message := await self._control.hear(silence):
                match message:
                    case ["state", network, number, silence, sent, ports, start, may_join, cause]:
                        if not self._address:
                            self._control.say("seen", sent)  # at once, because it measures the round trip
                            await self._begin(f"{network}.{number}", number)
                        await self._mirror(network, ports)
                        self._control.say("seen", sent)
                        self._variables, self._may_join = start and environments(network, number, *start), may_join
                        self._end(cause)
                    case ["opened", request]:
                        self._opened = max(self._opened, request)
                    case ["end", last]:
                        break
        finally:
            self._end(last)
            self._control.abort()
            await self._mirror("", [])

    async def _begin(self, address: str, number: int) -> None:
        """Open the connections for ranks, and listen for what :mod:`~lightning_gossip.host.forwarding` sends."""
        self._address, self._number, loop = address, number, asyncio.get_running_loop()
        server = await loop.create_unix_server(lambda: Stream(self._answer).protocol, forwarding.launcher_at(address))
        spawn(server.serve_forever())  # so that it closes with the event loop
        for _ in range(_SPARE):
            spawn(self._offer())
            self._calls.append(spawn(self._connect("call")))
        if number:
            tell(f"joined as machine {number}")

    # -- ports --------------------------------------------------------------------------------------------------

    async def _answer(self, rank: Stream) -> None:
        with closing(rank):
            if message := await rank.hear():  # the connection that ties a rank to its launcher sends nothing
                await self._publish(*message)

    async def _publish(self, lost_after: float = 0) -> None:
        """Tell all machines this one's ports, and wait until they have opened them."""
        self._control.say("ports", ports_at(self._address), lost_after, request := time.monotonic())
        await until(lambda: self._opened >= request or self._control.is_closed(), look=0.002)

    async def _mirror(self, network: str, ports: list[tuple[int, list[int]]]) -> None:
        """Listen at the ports of other machines, and only there: a refusal tells ranks that a process has ended.

        Ranks reach the ports of launchers on this host by themselves, and those launchers share the other ports.
        """
        here = Path("/proc/net/unix").read_text(errors="replace")
        remote = [(k, some) for k, some in ports if forwarding.launcher_at(f"{network}.{k}")[1:] not in here]
        wanted = {(machine, port) for machine, some in remote for port in some}
        for place in self._mirrors.keys() - wanted:
            self._mirrors.pop(place).close()
        for machine, port in wanted - self._mirrors.keys():
            call = partial(self._call, machine, port)
            self._mirrors[machine, port] = await serve(call, f"{network}.{machine}", port)

    # -- connections --------------------------------------------------------------------------------------------

    async def _connect(self, kind: str) -> Stream:
        """Return a further connection that the relay has accepted."""
        while True:
            with suppress(OSError):
                self._control.dependents.add(stream := await self._dial())
                stream.say(kind, self._number, self._token)
                if await stream.hear():
                    return stream
            await asyncio.sleep(1)

    async def _call(self, machine: int, port: int, rank: Stream) -> None:
        """Carry the connection of a rank to a port of another machine."""
        self._control.dependents.add(rank)
        self._calls.append(spawn(self._connect("call")))
        (line := await self._calls.popleft()).say(machine, port)
        self._carrying.add(spawn(splice(rank, line)))

    async def _offer(self) -> None:
        """Wait with a connection until another machine wants a port. Only the run's own ports are reached."""
        line = await self._connect("offer")
        call = await line.hear()
        spawn(self._offer())
        if call and call[0] in ports_at(self._address):
            with suppress(OSError):
                return self._carrying.add(spawn(splice(line, await dial(self._address, call[0]))))
        await self._publish()  # so that the next attempt is refused where it starts
        return line.close()

    # -- endings ------------------------------------------------------------------------------------------------

    def _on_signal(self, number: signal.Signals) -> None:
        """Pass the first signal on to the ranks, which need their connections to end; the second ends all at once."""
        if self.signal or not self._address:
            self._task.cancel()
        else:
            self._control.say("leaving", f"machine {self._number} was ended by {number.name}", self._number == 0)
        self.signal = number
        self._end(f"ended by {number.name}")

    def _end(self, cause: str) -> None:
        """End the ranks, unless they do so by themselves soon, and this launcher after them. The first cause counts."""
        if cause and not self.cause:
            self.cause, self._deadline = cause, time.monotonic() + PATIENCE
            asyncio.get_running_loop().call_later(GRACE + 2 * PATIENCE, self._task.cancel)

    def _ending(self) -> int:
        """Return the signal that ranks are to get now; 0 for none."""
        return self.signal or (signal.SIGTERM if time.monotonic() > self._deadline else 0)
