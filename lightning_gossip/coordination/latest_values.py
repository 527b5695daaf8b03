"""The latest values that ranks have logged. The helper thread passes them on, so no step waits for another rank."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed import Store


class LatestValues:
    """One rank's view of the values: those of others are a fraction of a second old.

    Args:
        rank: of this process.
        members: returns the ranks that take part.

    Attributes:
        read_at: when the values of the others were read, by :func:`time.monotonic`.
    """

    def __init__(self, rank: int, members: Callable[[], Sequence[int]]) -> None:
        self._rank, self._members = rank, members
        self._own: dict[str, float | Tensor] = {}
        self._arriving: dict[str, tuple[Tensor, Any]] = {}  # copies from a device, each with the event after it
        self._others: list[dict[str, float]] = []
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
        return [theirs[name] for theirs in self._others if name in theirs]

    def poll(self, store: Store) -> None:
        """Publish this rank's values, and read those of others; for the helper thread, with its own connection."""
        for name, (value, copied) in self._arriving.copy().items():
            if copied.query():
                self._own[name] = value
                del self._arriving[name]
        if own := dict(self._own):
            store.set(f"latest/{self._rank}", json.dumps({name: float(value) for name, value in own.items()}))
            keys = [f"latest/{rank}" for rank in self._members() if rank != self._rank]
            if not keys or store.check(keys):  # `multi_get` would wait for a missing key
                self._others = list(map(json.loads, store.multi_get(keys))) if keys else []
                self.read_at = time.monotonic()
