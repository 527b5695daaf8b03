"""A store through which a process connects any number of links in a constant number of round trips.

Each link exchanges a few keys with its peer, and all links of a process share one connection to the run's store. An
all-reduce opens a link to every rank, so these requests would add up to ten round trips per rank. Here a write is
appended to the peer's inbox, which needs no answer, and one request fetches the messages for all links.
"""

import json
import threading
import time
from base64 import b64decode, b64encode
from typing import Any

from torch.distributed import Store

_EMPTY = b"\n"
"""The content of an emptied inbox."""

_MIN_INTERVAL = 0.01
"""The least seconds between two requests, however many links wait."""


class InboxStore(Store):
    """Holds the keys of this process's links, which have the form ``…link/<one end>/<other end>/…``.

    Both ends keep their own copy of a key. No call waits for one.

    Args:
        store: the run's store, on a connection that no other call blocks.
        own: the name of this process in its links. Only one object at a time may use it with ``store``.
    """

    def __init__(self, store: Store, own: str) -> None:
        super().__init__()
        self._store: Any = store  # torch's types lack `append`
        self._own = own
        self._values: dict[str, bytes] = {}
        self._fetched = b""
        self._fetch_due = 0.0
        self._fetching = threading.Lock()

    def set(self, key: str, value: str | bytes) -> None:
        """Set ``key`` at both ends of its link."""
        one, other, _ = key.partition("link/")[2].split("/", 2)
        self._values[key] = data = _as_bytes(value)
        peer = other if one == self._own else one
        self._store.append(f"inbox/{peer}", json.dumps([key, b64encode(data).decode()]) + "\n")

    def check(self, keys: list[str]) -> bool:
        """Return whether all ``keys`` have arrived."""
        if not all(key in self._values for key in keys):
            self._fetch()
        return all(key in self._values for key in keys)

    def get(self, key: str) -> bytes:
        """Return the value of a key that has arrived."""
        return self._values[key]

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        """Return the value of ``key``, or ``expected`` if it has not arrived. This supports only ``value_of``."""
        if expected != desired:
            raise NotImplementedError("the two ends of a link cannot change a key atomically")
        return self._values.get(key, _as_bytes(expected))

    def delete_key(self, key: str) -> bool:
        """Remove this end's copy of ``key``."""
        return self._values.pop(key, None) is not None

    deleteKey = delete_key  # noqa: N815 - the name by which a `PrefixStore` calls it

    def _fetch(self) -> None:
        """Read new messages, unless another thread is doing so. If there are none, the request empties the inbox."""
        if time.monotonic() < self._fetch_due or not self._fetching.acquire(blocking=False):
            return
        try:
            content = self._store.compare_set(f"inbox/{self._own}", self._fetched, _EMPTY)
            for key, value in map(json.loads, filter(None, content.removeprefix(self._fetched).splitlines())):
                self._values[key] = b64decode(value)
            self._fetch_due = time.monotonic() + _MIN_INTERVAL
            self._fetched = content
        finally:
            self._fetching.release()


def _as_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
