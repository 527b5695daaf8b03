"""What only machine 0 does: it gives machines their places, holds the store, and splices their connections.

A launcher begins each connection with one of these messages:

* ``join``: its control connection. The relay sends the ``state`` of the run every second and after each change, which
  the launcher confirms as ``seen``. The launcher sends its ``ports``, which are ``opened`` when all have seen them; why
  it is ``leaving`` early; and that it has ``left``. The relay's last word is ``end``.
* ``call``: a connection on which it will name a machine and a port.
* ``offer``: a connection on which the relay will name one of its ports.
"""

from __future__ import annotations

import secrets
import time
from argparse import Namespace
from collections import deque
from dataclasses import dataclass, field
from datetime import timedelta
from socket import socket
from ssl import SSLContext

from lightning_gossip.coordination.store.server import listen
from lightning_gossip.tools.run.launcher import PATIENCE, tell
from lightning_gossip.tools.run.streams import Stream, admit, spawn, splice, until


@dataclass
class _Machine:
    """A machine that has joined; ``token`` names its launcher, also after it has dialed again."""

    token: str
    control: Stream
    offers: deque[Stream] = field(default_factory=deque)
    seen: float = 0  # when the last state that it has confirmed was sent


class Relay:
    """The middle of a run. The first machine that joins is its own."""

    def __init__(self, job: Namespace) -> None:
        self._job, self._network = job, f"127.{2 + secrets.randbelow(250)}.{secrets.randbelow(256)}"  # one for each run
        self._store = listen(f"{self._network}.0", 0, timedelta(seconds=job.timeout))
        self._machines: dict[int, _Machine] = {}
        self._sizes, self._ports = [0] * job.machines, {0: [self._store.port]}
        self._has_begun = self._has_own_left = False
        self._cause, self._lost_after = "", 0.0  # the strategy's, once a rank has said that it has `min_replicas`

    async def serve(self, listener: socket, tls: SSLContext) -> None:
        """Admit machines, and keep this one until no other needs the store and the relay."""
        job, began = self._job, time.monotonic()
        await until(lambda: self._machines)
        spawn(admit(listener, self.greet, job.timeout, tls))
        while not await until(lambda: self._has_own_left and len(self._machines) == 1, 1):
            if not self._has_begun and time.monotonic() - began > job.wait:
                late = f"only {len(self._machines)} of {job.machines} machines have joined within {job.wait:g} s"
                self._lose(f"{late}. Check that the others reach TCP port {job.port} here, or raise `--wait`", True)
            self._send_state()
        self._dismiss(0)

    async def greet(self, stream: Stream) -> None:
        """Serve a connection whose other end has proved the secret."""
        match await stream.hear(self._job.timeout):
            case ["join", self._job.version, token, ranks, host]:
                await self._follow(_Machine(token, stream), ranks, host)
            case ["join", version, *_, host]:
                tell(text := f"{host} has lightning-gossip {version}, machine 0 {self._job.version}. Install the same")
                stream.say("end", text)
            case [kind, number, token] if (machine := self._machines.get(number)) and machine.token == token:
                machine.control.dependents.add(stream)
                stream.say("accepted")
                if kind == "offer":
                    return machine.offers.append(stream)
                if (call := await stream.hear()) and (callee := self._machines.get(call[0])):
                    await until(lambda: callee.offers or callee.control.is_closed(), self._job.timeout, 0.005)
                    if callee.offers:
                        (offer := callee.offers.popleft()).say(call[1])
                        await splice(stream, offer)
        return stream.close()

    async def _follow(self, machine: _Machine, ranks: int, host: str) -> None:
        """Give a machine a place, and answer it until it leaves."""
        control, number = machine.control, self._place(machine.token, ranks)
        if self._cause or number is None:
            return control.say("end", self._cause or f"the run has no free place for a machine with {ranks} rank(s)")
        self._machines[number], self._sizes[number] = machine, ranks
        self._has_begun |= len(self._machines) == len(self._sizes)
        news = f"machine {number} ({host}, {ranks} rank(s)) has joined, {len(self._machines)} of {len(self._sizes)}"
        self._send_state()
        while (message := await control.hear(self._silence(number))) and self._machines.get(number) is machine:
            match message:
                case ["seen", sent]:
                    if number and not machine.seen:
                        tell(f"{news}; round trip {1000 * (time.monotonic() - sent):.0f} ms")
                    machine.seen = sent
                case ["ports", ports, lost_after, request]:
                    self._ports[number], self._lost_after = ports, max(self._lost_after, lost_after)
                    spawn(self._confirm(machine, request))
                case ["leaving", cause, is_final]:
                    self._lose(cause, is_final)
                case ["left"] if number:
                    self._dismiss(number)
                case ["left"]:
                    self._has_own_left = True
        return self._dismiss(number, is_lost=True) if self._machines.get(number) is machine else None

    def _place(self, token: str, ranks: int) -> int | None:
        """Return the number for a machine that joins: its earlier one, or a free one that fits."""
        for number, machine in self._machines.items():
            if machine.token == token:
                self._dismiss(number, is_lost=True)
                return number
        fitting = (number for number, size in enumerate(self._sizes) if size == ranks or not self._has_begun)
        return next((number for number in fitting if number not in self._machines and self._spares_machines()), None)

    def _silence(self, number: int) -> float | None:
        """Return after how many seconds without a word the relay and a machine give each other up, as ranks do."""
        return (self._lost_after + PATIENCE if self._lost_after else self._job.timeout) if number else None

    def _send_state(self) -> float:
        """Send the state of the run to all machines; return the time by which they confirm it."""
        now, start = time.monotonic(), [self._sizes, self._store.port] if self._has_begun else []
        state = (now, list(self._ports.items()), start, self._spares_machines(), self._cause)
        for number, machine in self._machines.items():
            machine.control.say("state", self._network, number, self._silence(number), *state)
        return now

    async def _confirm(self, asker: _Machine, request: float) -> None:
        """Answer when the other machines have opened the current ports, or are lost."""
        sent = self._send_state()
        await until(lambda: all(other is asker or other.seen >= sent for other in self._machines.values()), look=0.002)
        asker.control.say("opened", request)

    def _spares_machines(self) -> bool:
        return bool(self._lost_after) or not self._has_begun

    def _dismiss(self, number: int, is_lost: bool = False) -> None:
        """Free the place of a machine, and close its connections and ports."""
        control, self._ports[number] = self._machines.pop(number).control, []
        if is_lost:
            self._lose(f"the connection to machine {number} was lost")
        else:
            control.say("end", self._cause)
        control.abort()

    def _lose(self, cause: str, is_final: bool = False) -> None:
        """End the run, unless the loss is not final and the run can do without a machine."""
        if is_final or not self._spares_machines():
            self._cause = self._cause or cause + ". Only a training with `min_replicas` continues then" * (not is_final)
        elif not self._cause:
            tell(cause)
        self._send_state()
