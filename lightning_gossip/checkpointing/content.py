"""A record of what a checkpoint contains, by which loading notices that a script has changed the file since."""

import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.host.records import Record, folded
from lightning_gossip.replica.tensors import is_plain, sample

CONTENT = "content"
"""Key of the record in this package's entry. It is None if the checkpoint has none."""

_WORDS = 1021  # of 8 bytes; a prime, so that the rows of a matrix do not fall on each other
_SCALARS = (str, bytes, bool, int, float, complex, type(None))


def record_of(checkpoint: Mapping[str, Any]) -> Record:
    """Return the record of ``checkpoint``, which is the same after saving and loading. It reads each tensor once.

    It leaves out this package's entry. Objects other than dense tensors, arrays, numbers, strings, dicts, lists and
    tuples count only by being there. A container without tensors is one value.
    """
    others = {name: value for name, value in checkpoint.items() if name != KEY}
    return folded({place: _described(value) for place, value in _values(others, "")})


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
    return str(zlib.crc32(repr(sorted(record.items())).encode()))


def _values(tree: Any, place: str) -> Iterator[tuple[str, Any]]:
    """Yield the values in nested containers with their places. A sequence of scalars is one value."""
    if isinstance(tree, dict):  # another mapping may compute its values, as a configuration of OmegaConf does
        for index, (key, value) in enumerate(tree.items()):
            name = key if isinstance(key, _SCALARS) else index  # the text of an object may contain its address
            yield from _values(value, f"{place}/{name!s}" if place else str(name))
    elif isinstance(tree, list | tuple) and not all(type(value) in _SCALARS for value in tree):
        for index, value in enumerate(tree):
            yield from _values(value, f"{place}/{index}")
    else:
        yield place, tree


def _described(value: Any) -> tuple[str, int]:
    if type(value) in _SCALARS:
        return "scalar", zlib.crc32(repr(value).encode())
    if isinstance(value, Tensor) and is_plain(value):
        return str(value.dtype), _checksum(value.detach())
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        return str(value.dtype), zlib.crc32(value.tobytes())
    if isinstance(value, list | tuple):
        return "list", zlib.crc32(repr(list(value)).encode())
    return "object", 0


def _checksum(tensor: Tensor) -> int:
    """Return a checksum of the shape and the bits, at the speed of memory: a hash would slow a save by a fifth.

    The blocks of a large tensor are added up as integers. A sample shows the changes that cancel in this sum.
    """
    data = _bytes(tensor)
    checksum = zlib.crc32(repr(tuple(tensor.shape)).encode())
    parts = [data]
    if len(data) > 4 * 8 * _WORDS:
        whole = len(data) - len(data) % (8 * _WORDS)
        aligned = data.clone() if data.storage_offset() % 8 else data
        sums = aligned[:whole].view(torch.int64).view(-1, _WORDS).sum(dim=0)
        parts = [sums, data[whole:], _bytes(sample(tensor))]
    for part in parts:
        checksum = zlib.crc32(np.from_dlpack(part.cpu()).data, checksum)  # `numpy()` would prevent a later resize
    return checksum


def _bytes(tensor: Tensor) -> Tensor:
    if not tensor.numel():
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
