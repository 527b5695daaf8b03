"""The ports of a run on one machine: those of its own processes, and those that stand in for the other machines'."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from lightning_gossip.host.forwarding import launcher_at
from lightning_gossip.tools.run.streams import Stream


def address_of(run: str, machine: int) -> str:
    """Return the address of a machine in the run with that random name; runs that share a host have different ones."""
    first, second = bytes.fromhex(run[:4])
    return f"127.{2 + first % 250}.{second}.{machine + 1}"


def ports_at(address: str) -> list[int]:
    """Return the ports at which something listens at exactly ``address``: not the services of all interfaces."""
    own = f"{int.from_bytes(socket.inet_aton(address), sys.byteorder):08X}:"
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines() if own in line)
    return [int(row[1].removeprefix(own), 16) for row in rows if row[1].startswith(own) and row[3] == "0A"]


class Mirrors:
    """Listens at the ports of other machines, and only there: a refusal tells ranks that a process has ended.

    Args:
        carry: called with the machine and the port that a rank wants, and its connection.
    """

    def __init__(self, carry: Callable[[int, int, Stream], Coroutine[Any, Any, None]]) -> None:
        self._carry = carry
        self._servers: dict[tuple[int, int], asyncio.Server] = {}
        self._lock = asyncio.Lock()

    async def update(self, run: str, ports: list[list[int]]) -> list[str]:
        """Open the ``ports`` of each machine, and close all others; return why some could not be opened.

        Ranks reach the ports of this launcher, and of others on the same host, by themselves.
        """
        async with self._lock:
            here, errors = Path("/proc/net/unix").read_text(errors="replace"), []
            remote = [k for k in range(len(ports)) if launcher_at(address_of(run, k))[1:] not in here]
            wanted = {(machine, port) for machine in remote for port in ports[machine]}
            for place in self._servers.keys() - wanted:
                self._servers.pop(place).close()
            for machine, port in wanted - self._servers.keys():
                accept = partial(lambda handle: Stream(handle).protocol, partial(self._carry, machine, port))
                try:
                    server = asyncio.get_running_loop().create_server(accept, address_of(run, machine), port)
                    self._servers[machine, port] = await server
                except OSError:
                    if port not in ports_at(address_of(run, machine)):  # else another launcher of this host has it
                        errors.append(f"machine {machine} uses port {port}, which is in use here. Start the run again")
            return errors
