"""A store for gloo's rendezvous, whose waits poll: they block no connection and can be interrupted.

gloo waits in its store for the addresses of the other members. If it blocked the connection there, the links of a
process could not share one: no link could publish its own address meanwhile, and a circle of ranks would wait for ever.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import override

from torch.distributed import Store

from lightning_gossip.coordination.scaling import is_large
from lightning_gossip.coordination.stop import POLL
from lightning_gossip.coordination.store.batched import AwaitedKeys, get_compressed, set_compressed
from lightning_gossip.coordination.store.server import value_of
from lightning_gossip.transport.header import LinkError


class RendezvousStore(Store):
    """The run's store, for gloo.

    Args:
        store: the run's, on a connection that no other call blocks.
        pause: called between two looks with the seconds to wait; raises to end the wait.
        late: error message for a timeout, without the time.
        timeout: the time limit of every wait, instead of gloo's own, which is the timeout of a single connection
            attempt.
        is_excused: returns whether to keep waiting after the timeout.
    """

    def __init__(
        self,
        store: Store,
        pause: Callable[[float], None],
        late: str,
        timeout: timedelta,
        is_excused: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__()
        self._store = store
        self._pause = pause
        self._late = late
        self._timeout = timeout
        self._is_excused = is_excused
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
        if (value := value_of(self._store, key)) is None:
            self.wait([key])
            value = self._store.get(key)
        self.read.add(key)
        return value

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until ``keys`` exist.

        Raises:
            LinkError: if they do not exist within the timeout; also the exception that ``pause`` raises.
        """
        self._wait_until(lambda: self._store.check(keys))

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        start = time.monotonic()
        pause = 0.0005
        while not condition():
            waited = time.monotonic() - start
            if waited > self._timeout.total_seconds() and not self._is_excused():
                raise LinkError(f"{self._late} within {self._timeout.total_seconds():g} s")
            self._pause(pause)
            pause = min(2 * pause, max(0.02, waited / 4), POLL)


class GroupRendezvousStore(RendezvousStore):
    """The store of a process group, whose members can read all addresses with one request.

    gloo writes each member's address under its index, and reads those of the others one by one. An address has a number
    for every member, so the store would send a number of bytes that is cubic in the size of the group.
    """

    _place: tuple[int, int] | None = None

    @contextmanager
    def sharing_addresses(self, index: int, size: int) -> Iterator[None]:
        """Return a context in which the member ``index`` of ``size`` creates the group; all members use it."""
        self._addresses: dict[str, bytes] = {}
        self._place = (index, size) if is_large(size) else None
        try:
            yield
        finally:
            self._place, self._addresses = None, {}

    @override
    def set(self, key: str, value: str) -> None:
        super().set(key, value)
        folder, _, name = key.rpartition("/")
        if self._place is not None and name == str(self._place[0]):
            self._share(folder, *self._place)

    @override
    def get(self, key: str) -> bytes:
        return self._addresses[key] if self._is_shared(key) else super().get(key)

    @override
    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        if not all(map(self._is_shared, keys)):
            super().wait(keys, timeout)

    def _is_shared(self, key: str) -> bool:
        return self._place is not None and key in self._addresses

    def _share(self, folder: str, index: int, size: int) -> None:
        """Wait for the addresses, which the first member compresses for all. They differ in only a few bytes."""
        keys = [f"{folder}/{member}" for member in range(size)]
        shared = f"{folder}/all"
        if index == 0:
            awaited = AwaitedKeys()
            self._wait_until(lambda: awaited.exist(self._store, keys))
            set_compressed(self._store, shared, [address.hex() for address in self._store.multi_get(keys)])
        self.wait([shared])
        self._addresses.update(zip(keys, map(bytes.fromhex, get_compressed(self._store, shared)), strict=True))


@contextmanager
def batched_rendezvous(size: int) -> Iterator[None]:
    """Return a context in which gloo uses short addresses and ``multi_get`` to create a large group on a ``TCPStore``.

    No link may connect meanwhile: links share a gloo device, which tells them apart by the numbers that this omits.
    """
    switches = ("GLOO_ENABLE_STORE_V2_API", "GLOO_ENABLE_RANK_AS_SEQUENCE_NUMBER") if is_large(size) else ()
    added = {name: "1" for name in switches if name not in os.environ}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            del os.environ[name]
