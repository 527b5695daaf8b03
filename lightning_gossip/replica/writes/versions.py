"""Counts the writes to parameters by their version counters and addresses, which launches no kernel.

Like autograd, this misses in-place writes through ``.data``.
"""

from collections.abc import Mapping
from operator import attrgetter

from torch import Tensor

from lightning_gossip.replica.sharding import whole


class Versions:
    """The versions of these ``parameters`` at one moment."""

    def __init__(self, parameters: Mapping[str, Tensor]) -> None:
        self.parameters = parameters
        self._tensors = list(map(whole, parameters.values()))
        self._noted: tuple[list[int], list[int]] | None = None

    @property
    def is_counting(self) -> bool:
        """Whether :meth:`note` was called since the last :meth:`take`."""
        return self._noted is not None

    def note(self) -> None:
        """Count from now on."""
        self._noted = self._read()

    def take(self) -> dict[str, int]:
        """Return the number of writes to each written parameter since :meth:`note`, and count no further ones."""
        noted, self._noted = self._noted, None
        if noted is None:
            return {}
        now = self._read()
        if now == noted:
            return {}
        writes = {}
        for name, version, address, new_version, new_address in zip(self.parameters, *noted, *now, strict=True):
            writes[name] = abs(new_version - version) + (new_address != address)
        return {name: count for name, count in writes.items() if count}

    def _read(self) -> tuple[list[int], list[int]]:
        versions = list(map(attrgetter("_version"), self._tensors))
        addresses = list(map(Tensor.data_ptr, self.parameters.values()))
        return versions, addresses
