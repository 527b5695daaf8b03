"""The list of arrivals at a barrier, or of votes after it: one key of the run's store, to which each rank appends.

``Store.append`` waits for no answer, so a rank appends and reads the list in one round trip. The list only grows, and
the result depends only on its shortest beginning that is complete. So all ranks compute the same result, whenever they
read, and no rank has to decide for the others.

* The first entry that does not *yield* gives the barrier's reason. Entries with another reason do not count.
* A rank that would take part in any other barrier first appends an entry that yields. If such entries are complete
  before any other one, they are the barrier.
* An entry says how much of the log of members its rank has read. A beginning is complete if it has an arrival of every
  member after the longest such log. A rank that reads of a loss while it waits therefore appends again.
"""

import json
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import count, takewhile
from typing import Any, NamedTuple

from torch.distributed import Store

from lightning_gossip.coordination.store.server import value_of

_LONGEST_VALUE = 2048
"""Characters of a value that travels with an arrival. The store sends it to every rank."""

_DEEPEST = 32
_CONTAINERS: dict[str, type] = {kind.__name__: kind for kind in (list, tuple, dict, set, bytes)}


class Arrival(NamedTuple):
    """One entry of the list.

    Attributes:
        rank: that appended it.
        process: the name of the rank's process; empty for a claim of the barrier, after which the rank still arrives.
        log_length: number of entries of the log of members that the rank has read.
        clock, skipped, ending: see :class:`~.barrier.Barrier`.
        value: see :func:`as_text`.
        yields: whether the rank takes part in any other barrier first.
    """

    rank: int
    reason: str
    process: str = ""
    log_length: int = 0
    clock: int = 0
    skipped: bool = False
    ending: bool = False
    value: str | None = None
    yields: bool = False


def key_of(barrier: int, name: str = "arrivals") -> str:
    """Return the store key ``name`` of the barrier with that number."""
    return f"meet/{barrier}/{name}"


def append(store: Store, key: str, *entries: Arrival) -> None:
    """Append to a list, without waiting for the store."""
    untyped: Any = store  # torch's types lack `append`
    untyped.append(key, "".join(json.dumps(entry) + "\n" for entry in entries))


def read(store: Store, key: str) -> list[Arrival]:
    """Return a list as it is now."""
    return [Arrival(*json.loads(line)) for line in (value_of(store, key) or b"").splitlines()]


def caller(arrivals: Sequence[Arrival]) -> Arrival | None:
    """Return the first entry of a list that does not yield."""
    return next((arrival for arrival in arrivals if not arrival.yields), None)


def outcome(own: Arrival, arrivals: Sequence[Arrival], awaited: Callable[[int], Sequence[str]]) -> list[Arrival] | None:
    """Return :func:`complete` for the rank that has appended ``own``; if that yields, perhaps the entry of a caller."""
    if not own.yields:
        return complete([arrival for arrival in arrivals if not arrival.yields], awaited)
    alike = list(takewhile(lambda arrival: arrival.yields and arrival.reason == own.reason, arrivals))
    return complete(alike, awaited) or list(arrivals[len(alike) :][:1]) or None


def result(arrivals: Sequence[Arrival], awaited: Callable[[int], Sequence[str]]) -> list[Arrival] | None:
    """Return the arrivals with which the members pass the barrier, whether they yield or not; None until then."""
    yielding = list(takewhile(lambda arrival: arrival.yields and arrival.reason == arrivals[0].reason, arrivals))
    return complete(yielding, awaited) or complete([arrival for arrival in arrivals if not arrival.yields], awaited)


def complete(arrivals: Sequence[Arrival], awaited: Callable[[int], Sequence[str]]) -> list[Arrival] | None:
    """Return the arrivals that count in the shortest complete beginning of a list; None if it has none yet.

    Args:
        arrivals: the list.
        awaited: returns the processes that must arrive, after that many entries of the log of members.
    """
    counted = [arrival for arrival in arrivals if arrival.process and arrival.reason == arrivals[0].reason]
    there = set()
    log_length = -1
    missing = set[str]()
    for number, arrival in enumerate(counted, start=1):
        there.add(arrival.process)
        if arrival.log_length > log_length:
            log_length = arrival.log_length
            missing = set(awaited(log_length)) - there
        missing.discard(arrival.process)
        if not missing:
            return counted[:number]
    return None


def as_text(value: Any, longest: int = _LONGEST_VALUE) -> str | None:
    """Return a small value of Python's plain types as text for :func:`from_text`; None for any other value."""
    try:
        text = json.dumps(_tagged(value, count(longest, -1), _DEEPEST))
    except TypeError:
        return None
    return text if len(text) <= longest else None


def from_text(text: str) -> Any:
    """Return the value of :func:`as_text`. This runs no code."""
    return json.loads(text, object_hook=lambda tagged: _CONTAINERS[tagged["type"]](tagged["of"]))


def _tagged(value: Any, parts: Iterator[int], levels: int) -> Any:
    """Return a value in JSON's types, in which an object names the type of a container.

    ``parts`` counts down the characters left, of which each value takes at least one; ``levels`` may follow below.
    """
    if next(parts) <= 0 or not (levels if type(value) in _CONTAINERS.values() else _is_literal(value)):
        raise TypeError("the value is not small and plain")
    if type(value) not in _CONTAINERS.values():
        return value
    items = [_tagged(item, parts, levels - 1) for item in (map(list, value.items()) if type(value) is dict else value)]
    return items if type(value) is list else {"type": type(value).__name__, "of": items}


def _is_literal(value: Any) -> bool:
    if type(value) is str:
        return len(value) <= _LONGEST_VALUE
    if type(value) in (int, float):
        return abs(value) < math.inf if type(value) is float else value.bit_length() <= 1024
    return value is None or type(value) is bool
