"""A record of what a checkpoint contains, by which loading notices that a script has changed the file since."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from torch import Tensor

from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.replica.tensors import digests, is_plain, sample

CONTENT = "content"
"""Key of the record in this package's entry. It is None if the checkpoint has none."""

Record = dict[str, tuple[str, int]]
"""The kind and a hash of each value, by the keys that lead to it, joined by slashes."""

_LARGE = 2**18  # bytes
_SCALARS = (str, bytes, bool, int, float, complex, type(None))


def record_of(checkpoint: Mapping[str, Any]) -> Record:
    """Return the record of ``checkpoint``, which is the same after saving and loading. It reads each tensor once.

    It leaves out this package's entry. Objects other than dense tensors, arrays, numbers, strings and their containers
    count only by being there.
    """
    values = dict(_values({name: value for name, value in checkpoint.items() if name != KEY}, ""))
    tensors = {place: value for place, value in values.items() if isinstance(value, Tensor) and is_plain(value)}
    hashes = digests({place: _aligned(tensor) for place, tensor in tensors.items()})
    # the digest of a large tensor consists of sums, in which the changes of all its signs can cancel
    samples = digests({place: sample(tensor) for place, tensor in tensors.items() if tensor.nbytes >= _LARGE})
    record = {}
    for place, value in values.items():
        is_tensor = place in tensors
        record[place] = (
            (str(value.dtype), _hashed(hashes[place] + samples.get(place, b""))) if is_tensor else _described(value)
        )
    return record


def first_change(saved: Record, found: Record, may_convert: bool) -> str | None:
    """Return the place of a value that was changed, added or removed; None if there is none.

    Args:
        saved, found: the records at the time of saving, and now.
        may_convert: whether the writer of the file may itself have added, removed or converted values. Only those that
            are still of the same kind count then.
    """
    for place in saved | found:
        before, now = saved.get(place), found.get(place)
        is_comparable = before is not None and now is not None and before[0] == now[0]
        if before != now and (is_comparable or not may_convert):
            return place
    return None


def hash_of(record: Record) -> str:
    """Return a short text that is equal for equal records."""
    return str(_hashed(repr(sorted(record.items())).encode()))


def _values(tree: Any, place: str) -> Iterator[tuple[str, Any]]:
    """Yield the values in nested containers with their places. A sequence of scalars is one value."""
    if isinstance(tree, Mapping):
        for index, (key, value) in enumerate(tree.items()):
            name = key if isinstance(key, _SCALARS) else index  # the text of an object may contain its address
            yield from _values(value, f"{place}/{name}" if place else str(name))
    elif isinstance(tree, list | tuple) and not all(type(value) in _SCALARS for value in tree):
        for index, value in enumerate(tree):
            yield from _values(value, f"{place}/{index}")
    else:
        yield place, tree


def _aligned(tensor: Tensor) -> Tensor:
    """Return a tensor whose digest does not depend on where a view begins in its storage, which a copy changes."""
    return tensor.clone() if tensor.storage_offset() * tensor.itemsize % 8 else tensor


def _described(value: Any) -> tuple[str, int]:
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        return str(value.dtype), _hashed(value.tobytes())
    if isinstance(value, list | tuple):
        return "list", _hashed(repr(list(value)).encode())
    if type(value) in _SCALARS:
        return "scalar", _hashed(repr(value).encode())
    return "object", 0


def _hashed(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest())
