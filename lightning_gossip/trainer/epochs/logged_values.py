"""Values that a module logs in its training with ``sync_dist=True``, if ranks make different numbers of steps."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.coordination.latest_values import LatestValues
from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.internals import loaders
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import around
from lightning_gossip.trainer.logged_numbers import is_number, reduced_with


class LoggedValues:
    """Reduces the logged values of one rank's ``fit``.

    Args:
        trainer: the Trainer, in ``fit``.
        latest: if given, the value of a step is reduced with the latest values of the other ranks, without a wait.
    """

    def __init__(self, trainer: pl.Trainer, latest: LatestValues | None) -> None:
        self._trainer, self._latest = trainer, latest
        self._results = trainer.fit_loop.epoch_loop._results
        self._name = ""  # of the value that is being logged; Lightning does not pass it to the strategy
        if latest is not None:
            around(self._results, "log", torch.compiler.disable(self._log))

    def _log(self, log: Callable[..., None], hook: str, name: str, *arguments: Any, **options: Any) -> None:
        with changed(self, _name=f"{hook}.{name}"):
            log(hook, name, *arguments, **options)

    def reduce(self, tensor: Tensor, reduce_op: Any, over_ranks: Callable[[Tensor], Tensor]) -> Tensor:
        """Return the reduction of ``tensor``; ``over_ranks`` computes it together with all ranks."""
        is_of_step = self._name and loaders.is_in_batch(self._trainer)
        if self._latest is not None and is_of_step and is_number(tensor, reduce_op):
            return reduced_with(tensor, self._latest.swap(self._name, tensor), reduce_op)
        for metric in self._results.values():
            if tensor is getattr(metric, "cumulated_batch_size", None):
                # an epoch's mean is divided by the mean of these counts, which Lightning would round down
                return over_ranks(tensor.double()).to(metric.value.dtype)
        return over_ranks(tensor)
