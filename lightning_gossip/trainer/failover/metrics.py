"""Gathers all states of a torchmetric from the same ranks.

torchmetrics runs one collective for each state. If a rank is lost between two of them, the metric would combine, for
example, the predictions of three ranks with the targets of two.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch import Tensor
from torchmetrics import Metric

from lightning_gossip.trainer.internals import methods
from lightning_gossip.trainer.internals.names import pl

Gather = Callable[..., list[Tensor]]


def gather_from_same_ranks(trainer: pl.Trainer, closing: ExitStack) -> None:
    """Let the module's metrics gather their states again if a rank is lost meanwhile."""
    # not those with a script's own `dist_sync_fn`, whose number of results may not be the number of ranks
    methods.wrap_metric_sync(trainer, closing, _synchronize)


def _synchronize(metric: Metric, synchronize: Callable[..., None], dist_sync_fn: Gather, **options: Any) -> None:
    own_states = {name: getattr(metric, name) for name in metric._defaults}
    rank_counts: set[int] = set()

    def gather(*args: Any, **kwargs: Any) -> list[Tensor]:
        states = dist_sync_fn(*args, **kwargs)
        rank_counts.add(len(states))
        return states

    synchronize(gather, **options)
    if len(rank_counts) > 1:
        for name, state in own_states.items():
            setattr(metric, name, state)
        _synchronize(metric, synchronize, dist_sync_fn, **options)
