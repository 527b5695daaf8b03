"""Requests about the keys of many ranks, in few round trips and few bytes."""

import json
import zlib
from collections.abc import Iterable, Sequence
from typing import Any

from torch.distributed import Store

from lightning_gossip.coordination.scaling import FEW
from lightning_gossip.coordination.store.server import value_of

_BATCH_TRIPS = 3
"""The round trips of ``check`` and ``multi_get``, which first waits for its keys."""


def existing_values(store: Store, keys: Sequence[str]) -> list[bytes]:
    """Return the values of those ``keys`` that exist, in order. No rank may delete them meanwhile.

    ``multi_get`` would wait for a missing key, so missing keys are found by bisection.
    """
    if len(keys) > _BATCH_TRIPS and store.check(list(keys)):
        return store.multi_get(list(keys))
    if len(keys) <= FEW:
        values = (value_of(store, key) for key in keys)
        return [value for value in values if value is not None]
    half = len(keys) // 2
    return existing_values(store, keys[:half]) + existing_values(store, keys[half:])


class AwaitedKeys:
    """Polls for many keys. While one stays missing, the requests shrink to a few keys around it."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._batch: int | None = None

    def exist(self, store: Store, keys: Iterable[str]) -> bool:
        """Return whether each of ``keys`` exists, or existed in an earlier call."""
        unseen = [key for key in keys if key not in self._seen]
        while batch := unseen[: self._batch]:
            if not store.check(batch):
                self._batch = max(FEW, len(batch) // 4)
                return False
            self._seen.update(batch)
            unseen = unseen[len(batch) :]
            self._batch = max(FEW, 2 * len(batch))
        return True


def set_compressed(store: Store, key: str, value: Any) -> None:
    """Write a value of JSON's types that all ranks will read, without waiting for the store."""
    data: Any = zlib.compress(json.dumps(value, separators=(",", ":")).encode())  # torch's types allow only `str`
    store.set(key, data)


def get_compressed(store: Store, key: str) -> Any:
    """Return the value of :func:`set_compressed`, or None if there is none yet."""
    data = value_of(store, key)
    return None if data is None else json.loads(zlib.decompress(data))
