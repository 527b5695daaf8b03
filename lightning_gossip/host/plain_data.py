"""Values as bytes for other processes, which run no code to read them.

They may contain what ``torch.load(weights_only=True)`` accepts: tensors, numbers, strings and containers of them, and
types that the script allows with ``torch.serialization.add_safe_globals``. This module also allows paths, dates and
NumPy's arrays and numbers, which scripts often share at the start.
"""

import datetime
import io
import pathlib
import pickle
import re
import threading
import uuid
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import serialization

REFUSED = re.compile(r"(?:Unsupported (?:global|class|operand)[^:\n]*:|GLOBAL) ?(?:GLOBAL )?([A-Za-z_][\w.]*\.\w+)")
"""Finds the type that ``weights_only`` rejected in torch's message."""

UNREADABLE = (pickle.PicklingError, pickle.UnpicklingError, AttributeError, TypeError)
"""Errors of :func:`pack` and :func:`unpack` for a value with an object of another type."""

_allowing = threading.Lock()  # torch has one list of allowed types for all threads


def pack(value: Any) -> memoryview:
    """Return ``value`` as bytes."""
    file = io.BytesIO()
    torch.save(value, file)
    return file.getbuffer()


def unpack(data: memoryview | bytes | io.BytesIO, device: str | None = None) -> Any:
    """Return the value that :func:`pack` made into ``data``.

    Args:
        data: the packed bytes, from any source.
        device: the target device for all tensors; None for that of each.

    Raises:
        pickle.UnpicklingError: if the value contains an object of another type.
    """
    file = data if isinstance(data, io.BytesIO) else io.BytesIO(data)
    with _allowing:
        allowed = serialization.get_safe_globals()
        with serialization.safe_globals([item for item in _values() if item not in allowed]):
            return torch.load(file, map_location=device, weights_only=True)


def refused_type(value: Any) -> str:
    """Return the name of a type that no other process could read from ``value``; empty if it can read everything."""
    try:
        unpack(pack(value))
    except UNREADABLE as error:
        found = REFUSED.search(str(error))
        return type(value).__name__ if found is None else found[1]
    return ""


@lru_cache(maxsize=1)
def _values() -> list[Any]:
    """Return the types that this module allows, and the functions with which NumPy restores its own."""
    dates = [datetime.datetime, datetime.date, datetime.time, datetime.timedelta, datetime.timezone]
    paths = [type(pathlib.PurePath()), type(pathlib.Path())]
    restore = [np.empty(0).__reduce__()[0], np.int64(0).__reduce__()[0]]
    dtypes = {type(np.dtype(code)) for code in np.typecodes["All"] if code != "O"}
    return [*dates, *paths, uuid.UUID, frozenset, range, np.ndarray, np.dtype, *restore, *dtypes]
