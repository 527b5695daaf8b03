"""Keys under which a rank finds rank 0's log folder while no Trainer has the logger.

A running Trainer knows which logger of rank 0 belongs to which logger of another rank. But scripts read ``log_dir``
before ``fit``, and custom loops have no Trainer. In these cases, a rank asks for the folder of the logger that rank 0
constructed in the same line of the script, or else with the same arguments. The arguments alone would not do, because
they may contain a time stamp. The *key* of a logger consists of hashes of its line and its arguments.
"""

import sys
import traceback
import zlib
from collections import Counter
from collections.abc import Callable

_counts: Counter[str] = Counter()

keys: set[str] = set()
"""The keys of all loggers that this process has constructed or unpickled."""


def key_of(*arguments: object) -> str:
    """Return a short key that depends only on ``arguments``."""
    return f"{zlib.crc32(repr(arguments).encode()):x}"


def next_key(*arguments: object) -> str:
    """Return the key of the logger that is being constructed: a word for its arguments, its line, and both.

    The words are numbered, because a loop constructs a new logger, with a new version, in each iteration.
    """
    lines = []
    for frame, line in traceback.walk_stack(sys._getframe(1)):
        lines.append((frame.f_code.co_name, line))  # without the path, which differs between nodes
        if frame.f_code.co_name == "<module>":  # further frames belong to a launcher or a debugger
            break
    hashes = (key_of(*arguments), key_of(lines), key_of(lines, arguments))
    _counts.update(hashes)
    key = " ".join(f"{each}/{_counts[each]}" for each in hashes)
    keys.add(key)
    return key


def have_equal_arguments(key: str, other: str) -> bool:
    """Whether the loggers with these keys were constructed with the same arguments."""
    return key.partition("/")[0] == other.partition("/")[0]


def has_run_line(key: str, is_published: Callable[[str], bool]) -> bool:
    """Whether rank 0 has constructed any logger in the line that constructed the logger with this ``key``."""
    return any(is_published(f"{word.partition('/')[0]}/1") for word in key.split()[1:])


def match(key: str, is_published: Callable[[str], bool]) -> str | None:
    """Return the word of ``key`` under which rank 0 has published the same logger; None if it has not yet."""
    of_arguments, *of_line = key.split()
    return next(filter(is_published, reversed(of_line) if has_run_line(key, is_published) else [of_arguments]), None)
