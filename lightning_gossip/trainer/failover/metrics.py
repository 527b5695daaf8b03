"""Gathers all states of a torchmetric from the same ranks.

torchmetrics runs one collective for each state. If a rank is lost between two of them, the metric would combine, for
example, the predictions of three ranks with the targets of two.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor
from torchmetrics import Metric

from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import Patch, around, before

Gather = Callable[..., list[Tensor]]


def gather_from_same_ranks(trainer: pl.Trainer) -> None:
    """Let the module's metrics gather their states again if a rank is lost meanwhile."""

    def patch_metrics() -> None:
        for metric in trainer.lightning_module.modules():
            # the number of results tells the number of ranks only with the strategy's own function
            if isinstance(metric, Metric) and isinstance(metric.dist_sync_fn, Patch):
                around(metric, "_sync_dist", partial(_synchronize, metric))

    before(trainer, "_run_stage", patch_metrics)  # `setup` hooks may create metrics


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
