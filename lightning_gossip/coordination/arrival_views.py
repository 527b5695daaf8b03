"""How a rank at a barrier polls for the other ranks' :mod:`.arrivals`, in small and in large runs.

In a small run, every rank reads the list. In a large run, two ranks read it, and publish what the others would have
found. The list alone still determines the result, so it does not matter which ranks publish, or how many.

A counter for each kind of entry tells a rank its position:

* The first rank publishes the *heads*, the first entry of each kind. They tell the others whether to follow a rank to
  another barrier. If that rank fails before it has published, the next ones of its kind read the list after a while.
* A rank whose position is at least the number of members publishes the *result*. The last live rank to arrive always
  has such a position once it has read of all failures.
"""

import time
from collections.abc import Callable, Sequence
from functools import cache
from itertools import accumulate, pairwise
from typing import Any, override

from torch.distributed import Store

from lightning_gossip.coordination import arrivals
from lightning_gossip.coordination.arrivals import Arrival
from lightning_gossip.coordination.scaling import is_large
from lightning_gossip.coordination.stop import POLL
from lightning_gossip.coordination.store.batched import get_compressed, set_compressed

Awaited = Callable[[int], Sequence[str]]
"""Returns the processes that must arrive, after that many entries of the log of members."""

_HEADS_INTERVAL = 2 * POLL
"""Seconds before each read of the heads. Most barriers have a result sooner."""

_HEADS_TIMEOUT = 2.0
"""Seconds after which a rank stops relying on another one to publish the heads."""


class ListView:
    """One rank's view of the list at ``key``, to which it appends ``own``.

    Attributes:
        caller: the entry that gives the barrier its reason, once it is known.
        outcome: the result of :func:`.arrivals.outcome` in any order of ranks, once it is known.
        keys: the keys that the first member deletes later.
        own_keys: the keys that this rank deletes later.
    """

    def __init__(self, store: Store, key: str, own: Arrival, awaited: Awaited) -> None:
        self._store = store
        self._key = key
        self.own = own
        self._awaited = cache(awaited)
        self._arrived: list[Arrival] = []
        self.caller: Arrival | None = None
        self.outcome: list[Arrival] | None = None
        self.keys = [key]
        self.own_keys: list[str] = []

    def enter(self) -> None:
        """Append this rank's entry. This takes one round trip."""
        arrivals.append(self._store, self._key, self.own)
        self.update(self.own.log_length)

    def update(self, log_length: int) -> None:
        """Ask the store again, after this rank has read ``log_length`` entries of the log of members."""
        if log_length > self.own.log_length:
            self.own = self.own._replace(log_length=log_length)
            arrivals.append(self._store, self._key, self.own)
        # the others delete the list after they have lost this rank
        self.accept(arrivals.read(self._store, self._key) or [self.own])

    def accept(self, arrived: list[Arrival]) -> None:
        """Take ``arrived`` as the content of the list."""
        self._arrived = arrived
        self.caller = arrivals.caller(arrived) or self.own
        self.outcome = arrivals.outcome(self.own, arrived, self._awaited)

    def awaits(self, process: str) -> bool:
        """Return whether this rank may be waiting for ``process``."""
        return not any((each.process, each.reason) == (process, self.own.reason) for each in self._arrived)


class SummaryView(ListView):
    """The view in a large run, whose requests and answers while it waits do not grow with the number of ranks."""

    @override
    def enter(self) -> None:
        arrivals.append(self._store, self._key, self.own)
        counter = f"{self._key}/count/{_kind(self.own)}"
        self._position = self._store.add(counter, 1)
        self.keys += [f"{self._key}/heads", f"{self._key}/result"]
        self.own_keys = [counter] if self._position == 1 else []
        self._heads: list[Arrival] = []
        self._entered = time.monotonic()
        self._heads_due = self._entered + (_HEADS_INTERVAL if self.own.process else 0.0)  # a claim has no result

    @override
    def update(self, log_length: int) -> None:
        is_last = self._position >= len(self._awaited(log_length))
        if is_last or (self._position == 1 and not self._heads):
            self._summarize(log_length)
            return
        result = _decoded(get_compressed(self._store, f"{self._key}/result"))
        if result and self._is_alike(result[0]):
            self.caller, self.outcome = result[0], result
        elif (self.own.yields or self.caller is None) and time.monotonic() >= self._heads_due:
            self._read_heads()
            if not any(map(self._is_alike, self._heads)) and time.monotonic() > self._entered + _HEADS_TIMEOUT:
                self._summarize(log_length)

    @override
    def awaits(self, process: str) -> bool:
        return True  # a rank that has arrived may still have to publish the result

    def _is_alike(self, arrival: Arrival) -> bool:
        return _kind(arrival) == _kind(self.own)

    def _read_heads(self) -> None:
        self._heads = _heads_of(arrivals.read(self._store, f"{self._key}/heads"))
        self._heads_due = time.monotonic() + _HEADS_INTERVAL
        self.caller = arrivals.caller(self._heads)
        if self.own.yields:
            self.outcome = [head for head in self._heads if not self._is_alike(head)][:1] or None

    def _summarize(self, log_length: int) -> None:
        """Read the list, and publish its result, or its heads if it has none.

        The heads of a complete list could make a rank follow a caller that came too late.
        """
        super().update(log_length)
        if result := arrivals.result(self._arrived, self._awaited):
            set_compressed(self._store, f"{self._key}/result", _encoded(result))
        elif (heads := _heads_of(self._arrived)) != self._heads:
            self._heads = heads
            arrivals.append(self._store, f"{self._key}/heads", *heads)


def read_heads(store: Store, key: str, world_size: int) -> list[Arrival]:
    """Return the first entry of each kind in the list at ``key``, for a rank that has not arrived."""
    return _heads_of(arrivals.read(store, f"{key}/heads" if is_large(world_size) else key))


def _kind(arrival: Arrival) -> str:
    role = "yields" if arrival.yields else "arrives" if arrival.process else "claims"
    return f"{role}/{arrival.reason}"


def _heads_of(arrived: Sequence[Arrival]) -> list[Arrival]:
    heads: dict[str, Arrival] = {}
    for arrival in arrived:
        heads.setdefault(_kind(arrival), arrival)
    return [head._replace(value=None) for head in heads.values()]


def _encoded(result: Sequence[Arrival]) -> list[Any]:
    """Return the entries as columns without absolute ranks, so that equal entries compress to almost nothing."""
    ordered = sorted(result, key=lambda arrival: arrival.rank)
    gaps = [rank - before for before, rank in pairwise([0, *(arrival.rank for arrival in ordered)])]
    rows = [
        arrival._replace(rank=gap, process=arrival.process.removeprefix(str(arrival.rank)))
        for arrival, gap in zip(ordered, gaps, strict=True)
    ]
    return list(zip(*rows, strict=True))


def _decoded(columns: list[Any] | None) -> list[Arrival]:
    rows = [Arrival(*row) for row in zip(*columns or (), strict=True)]
    ranks = accumulate(row.rank for row in rows)
    return [row._replace(rank=rank, process=f"{rank}{row.process}") for row, rank in zip(rows, ranks, strict=True)]
