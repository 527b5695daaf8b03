"""Resources of the benchmark's processes, measured once a minute to find leaks."""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, fields
from pathlib import Path

from benchmarks.faults.storm_schemes import PORT
from benchmarks.shared.namespaces import ENVIRONMENT, Network

EVERY = 60.0
"""Seconds between two measurements."""

_KEYS = "import sys, torch.distributed as d; print(d.TCPStore(sys.argv[1], int(sys.argv[2])).num_keys())"


@dataclass(frozen=True)
class Holding:
    """The resources in use at one time.

    Attributes:
        second: the time since the start of the faults.
        processes: the number of processes in all namespaces.
        memory_mib: anonymous and resident, of the rank with the most: pages of a program's files are shared, and are
            only loaded at their first use.
        descriptors: open ones, of the rank with the most.
        threads: the number of threads of the rank with the most.
        keys: the number of keys in the run's store.
        files: the number of files in the run's own temporary folder.
    """

    second: float
    processes: int
    memory_mib: float
    descriptors: int
    threads: int
    keys: int
    files: int


class Watch:
    """Monitors a run's processes from outside.

    Args:
        network: the network namespaces of the run.
        place: address of its store.
        temporary: the folder for temporary files.
    """

    def __init__(self, network: Network, place: int, temporary: Path) -> None:
        self._network, self._place, self._temporary = network, place, temporary
        self._began = self._next = time.monotonic()
        self.seen: list[Holding] = []

    def look(self) -> None:
        """Take a measurement if one is due; if the host is too busy, try again a minute later."""
        now = time.monotonic()
        if now < self._next:
            return
        self._next += EVERY
        if (keys := self._keys()) is None:
            return
        processes = [pid for place in range(self._place + 1) for pid in self._network.processes(place)]
        ranks = [pid for place in range(self._place) for pid in self._network.processes(place)]
        found = [status for pid in ranks if (status := _status(pid)) is not None]
        self.seen.append(
            Holding(
                round(now - self._began, 1),
                len(processes),
                max((memory for memory, _, _ in found), default=0.0),
                max((descriptors for _, descriptors, _ in found), default=0),
                max((threads for _, _, threads in found), default=0),
                keys,
                sum(1 for _ in self._temporary.rglob("*")),
            )
        )

    def _keys(self) -> int | None:
        address = self._network.address(self._place)
        command = [sys.executable, "-c", _KEYS, address, str(PORT)]
        environment = dict(os.environ) | ENVIRONMENT
        with self._network.start(self._place, command, environment, stdout=subprocess.PIPE) as process:
            try:
                output, _ = process.communicate(timeout=20)
            except subprocess.TimeoutExpired:
                process.kill()
                return None
        return int(output)


def _status(pid: int) -> tuple[float, int, int] | None:
    """Return anonymous resident MiB, open descriptors and threads of a process; None if it has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
        status = dict(line.split(":", 1) for line in lines)
        return int(status["RssAnon"].split()[0]) / 1024, len(os.listdir(f"/proc/{pid}/fd")), int(status["Threads"])
    except FileNotFoundError, ProcessLookupError, KeyError:
        return None


def growth(seen: Sequence[Holding]) -> dict[str, float]:
    """Return the growth of each number: the last quarter's median minus that of the second quarter."""
    quarter = len(seen) // 4
    early, late = seen[quarter : 2 * quarter], seen[-quarter:]
    names = [field.name for field in fields(Holding) if field.name != "second"]
    return {
        name: statistics.median(getattr(one, name) for one in late)
        - statistics.median(getattr(one, name) for one in early)
        for name in names
    }
