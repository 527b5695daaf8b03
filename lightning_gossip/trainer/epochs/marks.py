"""Tells whether an attribute has another value than before, and whether its value was changed in place."""

import math
import weakref
import zlib
from collections import deque
from collections.abc import Iterable
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn

from lightning_gossip.replica.tensors import digest, is_plain
from lightning_gossip.trainer.epochs.stored_values import SCALARS

_COMPARED = 64 * 2**20
"""Bytes of arrays and lists whose contents are compared, the smallest first. Of a larger tensor, the version tells."""


class Mark(NamedTuple):
    """Recognizes a value. It keeps no tensor or object alive, which the script may replace by a large one."""

    value: Any
    is_weak: bool
    limit: float
    contents: object

    @classmethod
    def of(cls, value: Any, limit: float) -> Mark:
        """Return the mark of ``value`` as it is now; ``limit`` is a :func:`size_limit`."""
        is_weak = bool(type(value).__weakrefoffset__)
        return cls(weakref.ref(value) if is_weak else value, is_weak, limit, _contents_of(value, limit))

    def is_of(self, value: Any) -> bool:
        """Whether ``value`` is the marked object, or an equal scalar."""
        if self.is_weak:
            return value is not None and self.value() is value
        return is_same(self.value, value)

    def has_contents_of(self, value: Any) -> bool:
        """Whether the marked object is unchanged."""
        return self.contents == _contents_of(value, self.limit)


def is_same(one: Any, other: Any) -> bool:
    """Whether two values are one object, or equal scalars."""
    return one is other or (type(one) in SCALARS and type(one) is type(other) and one == other)


def size_limit(values: Iterable[Any]) -> float:
    """Return the size below which all of these values can be compared, because some may be a whole dataset."""
    sizes = sorted(map(_size_of, values))
    too_large = (size for size, total in zip(sizes, accumulate(sizes), strict=True) if total > _COMPARED)
    return next(too_large, math.inf)


def _size_of(value: Any) -> int:
    if type(value) in (list, set, deque):
        return 64 * len(value)  # an item takes about as long as so many bytes
    return value.nbytes if _is_array(value) or type(value) is np.ndarray else 0


def _is_array(value: Any) -> bool:
    return isinstance(value, Tensor) and is_plain(value) and not isinstance(value, nn.Parameter)


def _contents_of(value: Any, limit: float) -> object:
    is_small = _size_of(value) < limit
    if _is_array(value):
        if is_small:
            return digest(value)
        return None if value.is_inference() else value._version
    if type(value) is np.ndarray and is_small:
        return zlib.crc32(value.tobytes())
    if type(value) in (list, set, deque):
        return hash(tuple(map(id, value))) if is_small else len(value)
    return None


def write_into(own: Any, value: Any) -> bool:
    """Give ``own`` the contents of ``value``, for those who share it. Return False if they do not fit."""
    if type(own) is not type(value):
        return False
    if isinstance(own, (Tensor, np.ndarray)) and own.shape == value.shape:
        own[...] = value
    elif isinstance(own, (list, deque, set)):
        own.clear()
        (own.update if isinstance(own, set) else own.extend)(value)
    else:
        return False
    return True
