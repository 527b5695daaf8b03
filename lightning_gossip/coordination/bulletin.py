"""Notes that one rank posts in the run's store every few steps, and that others read if they need them.

The writer neither waits nor knows its readers. It overwrites its oldest keys, so the store's memory is bounded. A note
may come with a small value, which is not written again while it stays the same.
"""

import json
import math
from collections.abc import Callable
from typing import Any, NamedTuple

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.store.server import value_of
from lightning_gossip.coordination.traffic import OF_PROCESS

KEPT = 32
"""The number of posts that a reader may lag behind, and still get that of its own step."""

LARGEST = 2**20
"""The most bytes of a value. The store keeps :data:`KEPT` of them, and serves no other request while it sends one."""


class Value(NamedTuple):
    """A value to post: a hash of its contents, and a function that returns them."""

    digest: str
    contents: Callable[[], bytes]


class Post(NamedTuple):
    """A posted note, with the digest and the key of its value; both are empty if it has none."""

    step: float
    note: Any
    digest: str = ""
    key: str = ""


_NONE = Post(-math.inf, None)


class Bulletin:
    """One rank's access to the posts of a run, which come every ``interval`` steps."""

    def __init__(self, coordinator: Coordinator, interval: int) -> None:
        self._coordinator = coordinator
        self._interval = interval
        self._digest = ""  # of the last value
        self._versions = 0

    def post(self, step: int, note: Any, value: Value | None = None) -> None:
        """Post a JSON-serializable ``note``, without waiting for the store. None says that there is nothing to read."""
        store, rank = self._coordinator.store, self._coordinator.rank
        post = Post(step, note) if value is None else Post(step, note, value.digest, self._write(value))
        text = json.dumps(post)
        if note is not None:
            store.set(self._key(rank, self._slot(step)), text)
        store.set(self._key(rank, "latest"), text)

    def _write(self, value: Value) -> str:
        is_new = value.digest != self._digest
        self._digest = value.digest
        self._versions += is_new
        key = self._key(self._coordinator.rank, f"value/{self._versions % KEPT}")
        if is_new:
            put: Any = self._coordinator.store.set  # torch declares its values as strings, but takes bytes
            stored = value.digest.encode() + value.contents()
            put(key, stored)
            OF_PROCESS.sent += len(stored)
        return key

    def withdraw(self) -> None:
        """Withdraw this rank's last post, because the run returns to an earlier step."""
        self.post(0, None)

    def read(self, rank: int, step: int | None) -> Post:
        """Wait for the post of ``rank`` at ``step``; with None, return its latest one at once.

        The note is None if that rank waits at a barrier without having posted it, is lost, or is overdue.
        """
        coordinator = self._coordinator
        if step is None:
            return self._get(rank, "latest")
        writer = coordinator.process_of(rank)

        def arrived() -> Post | None:
            post = self._get(rank, "latest")
            if post.step < step:
                if not (coordinator.is_at_barrier(rank) or coordinator.is_lost(*writer)):
                    return None
                post = self._get(rank, "latest")  # it may have posted just before
            if post.step > step:
                post = self._get(rank, self._slot(step))
            return post if post.step >= step else _NONE

        return coordinator.poll_partner(arrived) or _NONE

    def fetch(self, post: Post) -> bytes | None:
        """Return the value of ``post``; None if it was overwritten meanwhile."""
        stored = self._coordinator.store.get(post.key)
        OF_PROCESS.received += len(stored)
        digest = post.digest.encode()
        return stored.removeprefix(digest) if stored.startswith(digest) else None

    def _get(self, rank: int, slot: str) -> Post:
        text = value_of(self._coordinator.store, self._key(rank, slot))
        return _NONE if text is None else Post(*json.loads(text))

    def _slot(self, step: int) -> str:
        return str(step // self._interval % KEPT)

    def _key(self, rank: int, slot: str) -> str:
        return f"bulletin/{self._coordinator.process_of(rank)}/{slot}"
