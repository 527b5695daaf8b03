"""A store for gloo's rendezvous, whose waits poll: they block no connection and can be interrupted.

gloo waits in its store for the addresses of the other members. If it blocked the connection there, the links of a
process could not share one: no link could publish its own address meanwhile, and a circle of ranks would wait for ever.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta

from torch.distributed import Store

from lightning_gossip.transport.header import LinkError


class RendezvousStore(Store):
    """The run's store, for gloo.

    Args:
        store: the run's, on a connection that no other call blocks.
        pause: called between two looks with the seconds to wait; raises to end the wait.
        late: error message for a timeout, without the time.
        timeout: of every wait, instead of gloo's own, which is the timeout of a single connection attempt.
    """

    def __init__(self, store: Store, pause: Callable[[float], None], late: str, timeout: timedelta) -> None:
        super().__init__()
        self._store = store
        self._pause = pause
        self._late = late
        self._timeout = timeout
        self.read: set[str] = set()
        """Keys whose values were read."""

    def set(self, key: str, value: str) -> None:
        """Set ``key``."""
        self._store.set(key, value)

    def add(self, key: str, value: int) -> int:
        """Add to the number at ``key``."""
        return int(self._store.add(key, value))

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """Set ``key`` if its value is ``expected`` or missing; return its value afterwards."""
        return self._store.compare_set(key, expected, desired)

    def delete_key(self, key: str) -> bool:
        """Remove ``key``."""
        return bool(self._store.delete_key(key))

    def clone(self) -> Store:
        """Return another connection to the run's store."""
        return self._store.clone()

    def check(self, keys: list[str]) -> bool:
        """Whether all ``keys`` exist."""
        return bool(self._store.check(keys))

    def get(self, key: str) -> bytes:
        """Wait until ``key`` exists, and return its value."""
        self.wait([key])
        self.read.add(key)
        return self._store.get(key)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until ``keys`` exist.

        Raises:
            LinkError: if they do not exist within the timeout; also the exception that ``pause`` raises.
        """
        deadline = time.monotonic() + self._timeout.total_seconds()
        pause = 0.0005
        while not self._store.check(keys):
            if time.monotonic() > deadline:
                raise LinkError(f"{self._late} within {self._timeout.total_seconds():g} s")
            self._pause(pause)
            pause = min(2 * pause, 0.02)
