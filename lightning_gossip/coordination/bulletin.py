"""Values that one rank posts in the run's store every few steps, and that others read if they need them.

The writer neither waits nor knows its readers. It overwrites its oldest keys, so the store's memory is bounded. A value
that has not changed is not written again.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.store.server import value_of

_KEPT = 32
"""The number of posts that a reader may lag behind, and still get that of its own step."""

_KEPT_BYTES, _KEPT_VERSIONS = 2**22, 3
"""A large value keeps the versions that fit into these bytes, but at least this many."""

_CHUNK = 4 * 2**20
"""torch's store closes a connection that sends a longer value than 8 MiB."""


class Value(NamedTuple):
    """A value to post: a description of its type, a hash of its contents, and a function that returns them."""

    kind: str
    digest: str
    contents: Callable[[], bytes]


class Entry(NamedTuple):
    """A posted value, with the keys of its chunks. Each chunk begins with the digest."""

    kind: str
    digest: str
    keys: list[str]


class Bulletin:
    """One rank's access to the posts of a run, which come every ``interval`` steps."""

    def __init__(self, coordinator: Coordinator, interval: int) -> None:
        self._coordinator = coordinator
        self._interval = interval
        self._posted: dict[str, Entry] = {}
        self._versions: Counter[str] = Counter()

    def post(self, step: int, values: Mapping[str, Value]) -> None:
        """Post ``values`` by name, without waiting for the store."""
        store, rank = self._coordinator.store, self._coordinator.rank
        self._posted = {name: self._write(name, value) for name, value in values.items()}
        text = json.dumps([step, self._posted])
        if values:
            store.set(self._key(rank, self._slot(step)), text)
        store.set(self._key(rank, "latest"), text)

    def _write(self, name: str, value: Value) -> Entry:
        if name in self._posted and self._posted[name].digest == value.digest:
            return self._posted[name]
        contents = value.contents()
        self._versions[name] += 1
        kept = min(_KEPT, max(_KEPT_VERSIONS, _KEPT_BYTES // max(1, len(contents))))
        prefix = self._key(self._coordinator.rank, f"{name}/{self._versions[name] % kept}")
        chunks = {f"{prefix}/{start}": start for start in range(0, len(contents), _CHUNK)}
        put: Any = self._coordinator.store.set  # torch declares its values as strings, but takes bytes
        for key, start in chunks.items():
            put(key, value.digest.encode() + contents[start : start + _CHUNK])
        return Entry(value.kind, value.digest, list(chunks))

    def withdraw(self) -> None:
        """Withdraw this rank's last post, because the run returns to an earlier step."""
        self.post(0, {})

    def read(self, rank: int, step: int | None) -> dict[str, Entry]:
        """Wait for the post of ``rank`` at ``step``; with None, return its latest one at once.

        The result is empty if that rank waits at a barrier without having posted it, is lost, or is overdue.
        """
        coordinator = self._coordinator
        if step is None:
            return self._get(rank, "latest")[1]
        writer = coordinator.process_of(rank)

        def arrived() -> dict[str, Entry] | None:
            posted_at, entries = self._get(rank, "latest")
            if posted_at < step:
                if not (coordinator.is_at_barrier(rank) or coordinator.is_lost(*writer)):
                    return None
                posted_at, entries = self._get(rank, "latest")  # it may have posted just before
            if posted_at > step:
                posted_at, entries = self._get(rank, self._slot(step))
            return entries if posted_at >= step else {}

        return coordinator.poll_partner(arrived) or {}

    def fetch(self, entries: Mapping[str, Entry]) -> dict[str, bytearray]:
        """Return the contents of ``entries`` by name, except for those that were overwritten meanwhile."""
        keys = [key for entry in entries.values() for key in entry.keys]
        chunks = dict(zip(keys, self._coordinator.store.multi_get(keys) if keys else (), strict=True))
        found = {}
        for name, entry in entries.items():
            digest = entry.digest.encode()
            if all(chunks[key].startswith(digest) for key in entry.keys):
                found[name] = bytearray().join(chunks.pop(key)[len(digest) :] for key in entry.keys)
        return found

    def _get(self, rank: int, slot: str) -> tuple[float, dict[str, Entry]]:
        text = value_of(self._coordinator.store, self._key(rank, slot))
        step, entries = (-math.inf, {}) if text is None else json.loads(text)
        return step, {name: Entry(*entry) for name, entry in entries.items()}

    def _slot(self, step: int) -> str:
        return str(step // self._interval % _KEPT)

    def _key(self, rank: int, slot: str) -> str:
        return f"bulletin/{self._coordinator.process_of(rank)}/{slot}"
