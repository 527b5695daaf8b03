"""Keys under which a rank finds rank 0's log folder while no Trainer has the logger.

A Trainer knows which loggers belong together, and its answer overrides this one. Scripts read ``log_dir`` earlier,
though, and custom loops have no Trainer. A logger then asks for the folder that rank 0 got for the same arguments.
"""

from __future__ import annotations

import zlib
from collections import Counter
from typing import NamedTuple

_counts: Counter[str] = Counter()

keys: set[str] = set()
"""The keys of all loggers that this process has constructed or unpickled."""


def key_of(*arguments: object) -> str:
    """Return a short key that depends only on ``arguments``."""
    return f"{zlib.crc32(repr(arguments).encode()):x}"


def have_equal_arguments(key: str, other: str) -> bool:
    """Whether the loggers with these keys were constructed with the same arguments."""
    return key.partition("/")[0] == other.partition("/")[0]


def next_key(*arguments: object) -> str:
    """Return the key of a new logger. Keys of equal arguments are numbered, because each logger gets a new version."""
    _counts.update([given := key_of(*arguments)])
    keys.add(key := f"{given}/{_counts[given]}")
    return key


class LoggerId(NamedTuple):
    """Part of the loggers that version 0.9.0 has pickled; otherwise unused."""

    number: int
    call_site: str
    keys: tuple[str, ...]
