"""Which logger of rank 0 corresponds to a logger of another rank.

Scripts read a logger's folder before any Trainer has the logger, so its construction must identify it. A count of all
loggers does not, because rank 0 may construct further ones. Nor do the arguments, which may contain a time stamp.
"""

from __future__ import annotations

import sys
import traceback
import zlib
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import torch.distributed as dist

_counts: Counter[str] = Counter()


class LoggerId(NamedTuple):
    """Identifies a logger among those of its process.

    Attributes:
        number: how many loggers were constructed before it.
        call_site: a hash of the lines that constructed it.
        keys: the keys under which rank 0 publishes its folder. The first counts the loggers of the call site. The
            others serve ranks that run other code.
    """

    number: int
    call_site: str
    keys: tuple[str, ...]

    def with_order(self) -> LoggerId:
        """Return this id with the number as a last key, for loggers that share neither lines nor arguments."""
        return self._replace(keys=(*self.keys, f"number/{self.number}"))

    def match(self, is_published: Callable[[str], bool]) -> str | None:
        """Return the key of rank 0's corresponding logger; None if that is not published yet."""
        if is_published(self.keys[0]):
            return self.keys[0]
        other = next(filter(is_published, self.keys[1:]), None)
        # if rank 0 runs these lines too, a logger from other lines is not the one
        return None if other is None or is_published(f"{self.call_site}/0") else other


def identify(*arguments: object) -> LoggerId:
    """Return the id of the logger that is being constructed with these arguments."""
    lines = []
    for frame, line in traceback.walk_stack(sys._getframe(1)):
        lines.append((frame.f_code.co_name, line))  # without the path, which differs between nodes
        if frame.f_code.co_name == "<module>":  # further frames belong to a launcher or a debugger
            break
    call_site, given = (f"{zlib.crc32(repr(part).encode()):x}" for part in (lines, arguments))
    number = _counts["all"]
    keys = [f"{kind}/{_counts[kind]}" for kind in (call_site, given)]
    if number == 0 or not (dist.is_available() and dist.is_initialized()):  # later, scripts branch on their rank
        keys.append(str(number))
    _counts.update((call_site, given, "all"))
    return LoggerId(number, call_site, tuple(keys))
