"""The limit on open files. Its usual soft value of 1,024 is too low for the connections of a hundred ranks."""

import sys
from contextlib import suppress

_OTHER_FILES = 256
_MOST_PER_RANK = 16
"""Connections to each other rank, with a margin: those of the store, of process groups and of links."""

_LEAST_PER_RANK, _LEAST_IN_STORE = 1, 4
"""Connections to each other rank without which no run works: that of the process group, and those to the store."""


def allow_connections(ranks: int, holds_store: bool = False) -> None:
    """Raise this process's soft limit on open files, if a run of ``ranks`` may need it.

    Raises:
        RuntimeError: if the hard limit is too low.
    """
    wanted = _OTHER_FILES + _MOST_PER_RANK * ranks
    if (limit := raise_limit(wanted)) < ranks * (_LEAST_PER_RANK + holds_store * _LEAST_IN_STORE):
        raise RuntimeError(
            f"A run of {ranks} ranks needs more open files than this process's limit of {limit}. Raise the hard limit"
            f" to {wanted}, with `ulimit -n {wanted}` as root or Docker's `--ulimit nofile={wanted}`."
        )


def raise_limit(wanted: int = 2**16) -> int:
    """Raise the soft limit toward ``wanted``, as far as the system allows; return how many of these may be open.

    The default is for a store or a shard, which does not know the number of ranks when it starts.
    """
    if sys.platform == "win32":
        return wanted
    import resource

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft, allowed = (wanted if limit == resource.RLIM_INFINITY else min(wanted, limit) for limit in limits)
    if soft < allowed:
        with suppress(ValueError, OSError):  # macOS has a further limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, limits[1]))
            return allowed
    return soft
