"""LocalSGD and DiLoCo in a custom training loop, without Lightning: :class:`LocalSGD` and :class:`DiLoCo`."""

from __future__ import annotations

from typing import Unpack

import torch
from torch import nn

from lightning_gossip.compression.codec import Codec
from lightning_gossip.exchange.diloco import diloco
from lightning_gossip.exchange.schemes import Period, PeriodicAveraging
from lightning_gossip.loops.replicas import LoopOptions, Replicas


class LocalSGD(Replicas):
    """LocalSGD in a custom training loop: replicas train separately, and average every ``period`` steps.

    It has the methods of :class:`~lightning_gossip.Gossip`. Every rank has to make the same number of steps between two
    calls of ``wait_for_all()``, ``consensus()`` or ``close()``; rounds that only some ranks reach are discarded. With
    ``period="auto"`` each rank has its own pace: take its batches from ``batches(loader, epoch)``.

    Args:
        module: this rank's replica, not wrapped in DDP.
        period, delay, fragments, wire_dtype: same as in :class:`~lightning_gossip.LocalSGDStrategy`.
        options: same as in :class:`~lightning_gossip.Gossip`: ``timeout``, ``nonfinite``, ``on_heal``,
            ``process_group``, ``min_replicas``, ``lost_after``, ``state``, ``store``, ``rank``, ``world_size`` and
            ``replica_size``.

    Raises:
        ValueError, RuntimeError, RunStopped, SystemExit: as :class:`~lightning_gossip.Gossip`.

    Example::

        with LocalSGD(model, period=50) as replicas:
            for x, y in loader:
                with replicas.step():
                    optimizer.zero_grad()
                    loss(model(x), y).backward()
                    optimizer.step()
            replicas.adopt_consensus()
    """

    def __init__(
        self,
        module: nn.Module,
        period: Period = 32,
        *,
        delay: int = 0,
        fragments: int = 1,
        wire_dtype: torch.dtype | str | Codec | None = None,
        **options: Unpack[LoopOptions],
    ) -> None:
        super().__init__(module, PeriodicAveraging(period, delay, fragments, wire_dtype, None), **options)


class DiLoCo(Replicas):
    """DiLoCo in a custom training loop: an outer step with momentum on the mean change of a round.

    It has the methods of :class:`~lightning_gossip.Gossip`, and the condition on steps of :class:`LocalSGD`.

    Args:
        module: this rank's replica, not wrapped in DDP.
        period, outer_lr, outer_momentum, delay: same as in :class:`~lightning_gossip.DiLoCoStrategy`.
        fragments, wire_dtype, outer_warmup: likewise.
        options: as in :class:`LocalSGD`.

    Raises:
        ValueError, RuntimeError, RunStopped, SystemExit: as :class:`~lightning_gossip.Gossip`.
    """

    def __init__(
        self,
        module: nn.Module,
        period: Period | None = None,
        *,
        outer_lr: float = 0.7,
        outer_momentum: float = 0.9,
        delay: int = 0,
        fragments: int = 1,
        wire_dtype: torch.dtype | str | Codec | None = "auto",
        outer_warmup: int | None = None,
        **options: Unpack[LoopOptions],
    ) -> None:
        scheme = diloco(period, outer_lr, outer_momentum, delay, fragments, wire_dtype, outer_warmup)
        super().__init__(module, scheme, **options)
