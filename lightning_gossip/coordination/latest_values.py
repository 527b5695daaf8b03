"""The latest values that ranks have logged. The helper thread passes them on, so no step waits for another rank."""

import json
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed import Store

from lightning_gossip.coordination.scaling import is_large
from lightning_gossip.coordination.store.batched import get_compressed, set_compressed

Columns = dict[str, dict[int, float]]
"""Values by name and rank."""


class LatestValues:
    """One rank's view of the values: those of others are a fraction of a second old.

    In a large run they are up to a few seconds old, and come from a :func:`summary` that the first member publishes.

    Args:
        members: returns the ranks that take part.

    Attributes:
        read_at: when the values of the others were read, by :func:`time.monotonic`.
    """

    def __init__(self, rank: int, members: Callable[[], Sequence[int]]) -> None:
        self._rank = rank
        self._members = members
        self._own: dict[str, float | Tensor] = {}
        self._arriving: dict[str, tuple[Tensor, Any]] = {}  # copies from a device, each with the event after it
        self._others: dict[str, list[float]] = {}
        self.read_at = 0.0

    def swap(self, name: str, value: float | Tensor) -> list[float]:
        """Offer this rank's ``value``; return those of the other members that have logged ``name`` so far.

        No thread waits for a device: a value there is copied behind the queued kernels, and offered once it is here.
        """
        if not isinstance(value, Tensor) or value.is_cpu:
            self._own[name] = value
        elif name not in self._arriving:
            stream = torch.get_device_module(value.device).current_stream(value.device)
            self._arriving[name] = value.to("cpu", non_blocking=True), stream.record_event()
        return list(self._others.get(name, ()))

    def poll(self, store: Store) -> None:
        """Publish this rank's values, and read those of others; for the helper thread, with its own connection."""
        for name, (value, copied) in self._arriving.copy().items():
            if copied.query():
                self._own[name] = value
                del self._arriving[name]
        if own := dict(self._own):
            store.set(f"latest/{self._rank}", json.dumps({name: float(value) for name, value in own.items()}))
            members = self._members()
            read = self._read_summary if is_large(len(members)) else self._read_all
            if (others := read(store, members)) is not None:
                now = time.monotonic()
                self._others = others
                self.read_at = now

    def close(self) -> None:
        """Release the device's events, which a forked process must not collect."""
        self._arriving.clear()

    def _read_all(self, store: Store, members: Sequence[int]) -> dict[str, list[float]] | None:
        columns = _read_columns(store, [rank for rank in members if rank != self._rank])
        return None if columns is None else {name: list(column.values()) for name, column in columns.items()}

    def _read_summary(self, store: Store, members: Sequence[int]) -> dict[str, list[float]] | None:
        if self._rank == members[0]:
            columns = _read_columns(store, members)
            if columns is not None:
                set_compressed(store, "latest/summary", summary(columns))
        if (published := get_compressed(store, "latest/summary")) is None:
            return None
        others = {}
        for name, (kept, mean, count) in published.items():
            values = [value for rank, value in kept if rank != self._rank]
            is_in_mean = len(values) == len(kept)
            others[name] = values + [mean] * (count - is_in_mean)
        return others


def summary(columns: Columns) -> dict[str, tuple[list[tuple[int, float]], float, int]]:
    """Return for each name the values of a few ranks, and the mean and number of the other values.

    These ranks hold the minimum or maximum of some name. So the summary preserves every reduction, and the values of
    the slowest rank stay together.
    """
    extreme = {pick(column, key=column.__getitem__) for column in columns.values() for pick in (min, max)}
    summarized = {}
    for name, column in columns.items():
        kept = [(rank, value) for rank, value in column.items() if rank in extreme]
        rest = [value for rank, value in column.items() if rank not in extreme]
        summarized[name] = kept, sum(rest) / max(1, len(rest)), len(rest)
    return summarized


def _read_columns(store: Store, ranks: Sequence[int]) -> Columns | None:
    """Return the values of ``ranks``, or None until each of them has published some."""
    keys = [f"latest/{rank}" for rank in ranks]
    if keys and not store.check(keys):  # `multi_get` would wait for a missing key
        return None
    columns: Columns = {}
    for rank, text in zip(ranks, store.multi_get(keys) if keys else (), strict=True):
        for name, value in json.loads(text).items():
            columns.setdefault(name, {})[rank] = value
    return columns
