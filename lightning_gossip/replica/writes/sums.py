"""Tells whether a write that no sample shows has changed its parameter, by the sum of all elements.

That reads the parameter after every step, so only those are watched that have had such a write.
"""

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.replica.tensors import wide


class Sums:
    """The sums of the watched parameters. They stay on the device until a write needs them.

    Attributes:
        unchanged: the watched parameters whose last write has changed nothing.
    """

    def __init__(self) -> None:
        self.unchanged: set[str] = set()
        self._watched: set[str] = set()
        self._sums: dict[str, Tensor] = {}

    def watch(self, names: Collection[str], in_place_of: Collection[str]) -> None:
        """Watch these parameters, and no longer the others among ``in_place_of``."""
        self._watched = self._watched.difference(in_place_of).union(names)
        self.unchanged.difference_update(in_place_of)

    def note(self, parameters: Mapping[str, Tensor]) -> None:
        """Take the sums from which the next writes start."""
        self._sums = {name: _sum_of(parameters[name]) for name in self._watched if name in parameters}

    def compare(self, parameters: Mapping[str, Tensor], written: Collection[str]) -> None:
        """Note which of the ``written`` parameters have kept their sums; waits for the device if any is watched."""
        for name in self._sums.keys() & written:
            if torch.equal(self._sums[name], _sum_of(parameters[name])):
                self.unchanged.add(name)

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data."""
        return {"summed": sorted(self._watched), "unchanged": sorted(self.unchanged)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`."""
        self._watched = set(state.get("summed", ()))
        self.unchanged = set(state.get("unchanged", ()))


def _sum_of(parameter: Tensor) -> Tensor:
    return parameter.detach().sum(dtype=wide(parameter.dtype))
