"""Logs the values of a step once all ranks have passed it, for ranks that cannot wait for each other at that step.

At a logging step, each rank leaves its own values in the store. It later reduces those of all ranks that had this step,
and gives them to its loggers under the step's number.
"""

import json
from collections import deque
from collections.abc import Mapping
from functools import cached_property
from typing import Any, NamedTuple

from torch import Tensor

from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.internals import loaders, results
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.logged_numbers import reduced

_PER_EPOCH = 2**32
"""Positions in an epoch. A position is one number that grows with the epoch and with the loggers' step."""


class _Entry(NamedTuple):
    """A rank's values of one step, each with its reduction.

    Attributes:
        is_regular: whether all ranks log at this step. Lightning also logs on a rank that has set ``should_stop``.
        x_axis: the value ``"step"`` if the script has logged one, with which Lightning replaces its own step.
    """

    position: int
    values: Mapping[str, tuple[Tensor, str]]
    is_regular: bool
    x_axis: Mapping[str, Tensor]

    @property
    def key(self) -> str:
        return f"step_logs/{self.position}"


class DelayedLogs:
    """The values that one rank has not given to its loggers yet.

    Attributes:
        position: up to which this rank has left its values in the store.
    """

    def __init__(self, trainer: pl.Trainer, membership: Membership) -> None:
        self._trainer = trainer
        self._membership = membership
        self._entries: deque[_Entry] = deque()
        self.position = -1

    def __bool__(self) -> bool:
        return bool(self._entries)

    @cached_property
    def _store(self) -> Any:  # torch's types lack `append`
        return self._membership.place.connect()

    def _position_of(self, step: int) -> int:
        return loaders.epoch_of(self._trainer) * _PER_EPOCH + step

    def add(
        self, step: int, values: Mapping[str, tuple[Tensor, str]], is_regular: bool, x_axis: Mapping[str, Tensor]
    ) -> None:
        """Keep this rank's ``values`` of the loggers' ``step``, and leave them in the store."""
        entry = _Entry(self._position_of(step), values, is_regular, x_axis)
        line = json.dumps({name: own.item() for name, (own, _) in values.items()})
        with self._membership.coordinator.reaching_store():
            self._store.append(entry.key, f"{line}\n")
            self._store.add(f"{entry.key}/readers", 1)  # its answer shows that the line has arrived
        self._entries.append(entry)

    def pass_step(self, step: int) -> None:
        """Tell the other ranks that this one has passed ``step``, and log what all have passed."""
        self.position = self._position_of(step)
        others = self._membership.coordinator.latest_values.swap("logged up to", self.position)
        if len(others) + 1 >= len(self._membership.members):
            self.log_up_to(min([self.position, *others]))

    def end_shard(self) -> None:
        """Tell the other ranks that this one has no further step in the epoch."""
        self.pass_step(_PER_EPOCH - 1)

    def log_up_to(self, position: float) -> None:
        """Log the values up to a position that all ranks have passed."""
        while self._entries and self._entries[0].position <= position:
            entry = self._entries.popleft()
            everybody = self._take(entry.key)
            if entry.is_regular or len(everybody) == len(self._membership.members):
                exact = {
                    name: reduced([values[name] for values in everybody if name in values], own, reduce_op)
                    for name, (own, reduce_op) in entry.values.items()
                }
                results.log_at(self._trainer, entry.position % _PER_EPOCH, {**exact, **entry.x_axis})

    def _take(self, key: str) -> list[dict[str, float]]:
        """Return the values of all ranks. The last rank that reads them deletes them."""
        with self._membership.coordinator.reaching_store():
            lines = self._store.get(key).splitlines()
            if self._store.add(f"{key}/readers", -1) == 0:
                self._store.delete_key(key)
                self._store.delete_key(f"{key}/readers")
        return [json.loads(line) for line in lines]
