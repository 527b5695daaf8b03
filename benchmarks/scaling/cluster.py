"""Many nodes on one host: forked processes in network namespaces, joined by one router with latency.

Forks share the memory of their imports, and one router process serves all links, so that 128 nodes fit on a small host.
"""

import ctypes
import heapq
import itertools
import os
import select
import socket
import struct
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path

from lightning.pytorch.utilities.rank_zero import rank_zero_only

from benchmarks.shared import namespaces
from benchmarks.shared.ranks import Ranks
from lightning_gossip.host import process_id

UP_MBIT, DOWN_MBIT, ROUND_TRIP, QUEUE = 20, 100, 0.04, 0.1
OPEN_FILES = 1024
"""The usual soft limit on Linux."""

_SET_INTERFACE, _TUN = 0x400454CA, 0x1001
_OWN_HOST_NAME = 0x04000000


class Cluster(namespaces.Network):
    """``nodes`` nodes, each with its own host name, and its own directory and log in ``folder``.

    Attributes:
        jobs: starts the processes on them.
    """

    def __init__(self, nodes: int, folder: Path) -> None:
        super().__init__(nodes)
        self.folder = folder
        self._ends: list[int] = []
        variables = {"GROUP_WORLD_SIZE": str(nodes), "TORCHELASTIC_RUN_ID": "scaling"}
        self.jobs = Ranks(nodes, network=self, variables=variables)

    def _make(self) -> None:
        import fcntl

        device = namespaces.INTERFACE
        for node in range(self.ranks):
            namespaces._run("ip", "netns", "add", self._of(node))
            self._ends.append(end := os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK))
            fcntl.ioctl(end, _SET_INTERFACE, struct.pack("16sH", (name := f"gossip{os.getpid()}").encode(), _TUN))
            namespaces._run("ip", "link", "set", name, "netns", self._of(node), "name", device, "txqueuelen", "5000")
            script = f"""
                ip address add {self.address(node)}/24 dev {device}; ip link set {device} up; ip link set lo up
                tc qdisc add dev {device} root tbf rate {UP_MBIT}mbit burst 16kb latency {1000 * QUEUE:g}ms
            """
            self.run(node, script)
        self.jobs.start_on(0, partial(_route, self._ends))
        self._close_ends()

    def _close_ends(self) -> None:
        while self._ends:
            os.close(self._ends.pop())

    def close(self) -> None:
        self._close_ends()
        self.jobs.close()
        super().close()

    def enter(self, rank: int) -> None:
        """Make this fork a process of a node."""
        import resource

        super().enter(rank)
        (self.folder / str(rank)).mkdir(exist_ok=True)
        os.chdir(self.folder / str(rank))
        with open("log", "a") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        if ctypes.CDLL(None, use_errno=True).unshare(_OWN_HOST_NAME):
            raise OSError(ctypes.get_errno(), "cannot give the node its own host name")
        socket.sethostname(f"node{rank}")
        hide_other_nodes()
        resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        os.environ["RES_OPTIONS"] = "attempts:0"
        rank_zero_only.rank = rank

    def until(self, condition: Callable[[], object], seconds: float, processes: Sequence[BaseProcess]) -> None:
        """Wait for ``condition``, and raise ``RuntimeError`` if one of ``processes``, which are by node, fails."""
        deadline = time.monotonic() + seconds
        while not condition():
            failed = [node for node, process in enumerate(processes) if process.exitcode]
            if failed or time.monotonic() > deadline:
                cause = f"node {failed[0]} has failed" if failed else f"the run took more than {seconds:g} s"
                raise RuntimeError(f"{cause}:\n{(self.folder / str([*failed, 0][0]) / 'log').read_text()[-4000:]}")
            time.sleep(0.2)

    def finish(self, processes: Sequence[BaseProcess], seconds: float = 900) -> None:
        """Wait until the processes of all nodes have succeeded."""
        self.until(lambda: all(process.exitcode == 0 for process in processes), seconds, processes)


def hide_other_nodes() -> None:
    """Keep this process from watching the other nodes through /proc, which real nodes do not share."""
    process_id._host = lambda: f"{socket.gethostname()}|0"


def _route(ends: list[int]) -> None:
    """Carry packets between the nodes. Each downlink has a queue, which drops packets when it is full."""
    os.nice(-10)  # a real router does not wait for the nodes' processors
    on_the_way: list[tuple[float, int, int, bytes]] = []
    free_at, order, readable = [0.0] * len(ends), itertools.count(), select.epoll()
    for end in ends:
        readable.register(end, select.EPOLLIN)
    while True:
        for end, _ in readable.poll(max(0, on_the_way[0][0] - time.monotonic()) if on_the_way else None):
            packet, now = os.read(end, 2048), time.monotonic()
            if packet[0] >> 4 == 4 and 0 <= (node := packet[19] - 1) < len(ends) and free_at[node] < now + QUEUE:
                free_at[node] = max(free_at[node], now) + 8e-6 * len(packet) / DOWN_MBIT
                heapq.heappush(on_the_way, (free_at[node] + ROUND_TRIP / 2, next(order), ends[node], packet))
        while on_the_way and on_the_way[0][0] <= time.monotonic():
            with suppress(BlockingIOError):
                os.write(*heapq.heappop(on_the_way)[2:])
