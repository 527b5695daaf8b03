"""Registry of a shard's workers: which are known, which are connected, and whether the shard can end."""

import threading
import time
from collections import Counter

from lightning_gossip.parameter_server.protocol import ProtocolError, Setup, Status
from lightning_gossip.parameter_server.server.shard import Shard


class WorkerRegistry:
    """The workers of one shard. All must have the same configuration as the first one."""

    def __init__(self) -> None:
        self.shard: Shard | None = None
        self._lock = threading.Lock()
        self._present: Counter[int] = Counter()
        self._gone: set[int] = set()
        self._said_goodbye: set[int] = set()
        self._broken_off: set[int] = set()  # left without a goodbye, in a run where others can replace them
        self._empty_since = time.monotonic()

    def join(self, worker: int, setup: Setup) -> Shard:
        """Register a connection of ``worker`` and return the shard.

        Raises:
            ProtocolError: if its configuration differs from that of earlier workers, or it was dropped.
        """
        with self._lock:
            if not setup.has(worker):
                raise ProtocolError(f"worker number {worker} is invalid in a run of {setup.workers} workers")
            if self.shard is None:
                self.shard = Shard(setup)
            elif self.shard.setup != setup:
                how = _difference(self.shard.setup, setup)
                raise ProtocolError(f"{setup.name_of(worker)} has a different configuration: {how}")
            self.shard.welcome(worker)
            self._present[worker] += 1
            self._gone.discard(worker)
            self._said_goodbye.discard(worker)
            self._broken_off.discard(worker)
            return self.shard

    def drop(self, worker: int, by: int) -> bool:
        """Drop ``worker`` at the request of worker ``by``. Return False if it was dropped before.

        Raises:
            ProtocolError: if the run cannot continue without lost workers, or worker ``by`` was dropped itself.
        """
        with self._lock:
            shard = self.shard
            fits = shard is not None and shard.setup.survives and shard.setup.has(worker)
            if shard is None or not fits or worker == by or by in shard.dropped:
                raise ProtocolError(f"worker {by} cannot drop worker {worker}")
            new = worker not in shard.dropped
            shard.drop(worker)
            return new

    def leave(self, worker: int, goodbye: bool = True) -> None:
        """Register the end of a link of ``worker``; ``goodbye`` tells whether it was announced."""
        with self._lock:
            self._present[worker] -= 1
            if goodbye:  # also if a link that this one has replaced ends later
                self._said_goodbye.add(worker)
            if not self._present[worker]:
                del self._present[worker]
                may_return = worker not in self._said_goodbye and self.shard is not None and self.shard.setup.survives
                (self._broken_off if may_return else self._gone).add(worker)
            self._empty_since = time.monotonic()

    def status(self) -> Status:
        """Return the progress of the shard."""
        shard = self.shard
        with self._lock:
            worker = 0 if shard is None else shard.lead
            lead = "present" if self._present[worker] else "gone" if worker in self._gone else "absent"
        return Status(0, False, lead) if shard is None else Status(shard.training, shard.ready, lead)

    def everybody_left(self) -> bool:
        """Return whether every worker has left or was dropped, and no replacement can join."""
        with self._lock:
            if self.shard is None:
                return False
            left = self.shard.workers
            return left <= self._gone | self._broken_off and not (left and left <= self._broken_off)

    def serves(self) -> bool:
        """Return whether a worker is connected that is not dropped."""
        with self._lock:
            shard = self.shard
            return shard is not None and any(worker not in shard.dropped for worker in self._present)

    def deserted_for(self) -> float:
        """Return the seconds since the last worker disconnected; 0 if one is connected or none has been yet."""
        with self._lock:
            deserted = self.shard is not None and not self._present
            return time.monotonic() - self._empty_since if deserted else 0.0


def _difference(ours: Setup, theirs: Setup) -> str:
    mine = ours.to_json()
    other = theirs.to_json()
    return ", ".join(f"{name} {other[name]} instead of {mine[name]}" for name in mine if mine[name] != other[name])
