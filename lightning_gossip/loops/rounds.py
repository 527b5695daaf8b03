"""LocalSGD and DiLoCo in a custom training loop, without Lightning: :class:`LocalSGD` and :class:`DiLoCo`."""

from typing import Unpack

import torch
from torch import nn

from lightning_gossip.compression.codec import Codec
from lightning_gossip.exchange.rounds.scheme import Period, PeriodicAveraging, diloco
from lightning_gossip.loops.replicas import LoopOptions, Replicas


class LocalSGD(Replicas):
    """LocalSGD in a custom training loop: replicas train separately, and average every ``period`` steps.

    It has the same methods as :class:`~lightning_gossip.Gossip`. All ranks must take the same number of steps between
    calls of ``wait_for_all()``, ``consensus()`` or ``close()``; a sync that only some ranks reach is discarded. With
    ``period="auto"``, ranks may run at different speeds: iterate over ``batches(loader, epoch)`` for dynamic load
    balancing.

    Args:
        module: this rank's replica, not wrapped in DDP.
        period, delay, fragments, wire_dtype, overlap: same as in :class:`~lightning_gossip.LocalSGDStrategy`.
        options: same as in :class:`~lightning_gossip.Gossip`: ``timeout``, ``nonfinite``, ``on_heal``,
            ``process_group``, ``min_replicas``, ``lost_after``, ``state``, ``store``, ``rank``, ``world_size``,
            ``replica_size``, ``orthogonalize``, ``adaptive_lr_scale``, ``max_gpu_state_mb`` and ``progress_timeout``.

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
        period: Period = 8,
        *,
        delay: int = 0,
        fragments: int = 1,
        wire_dtype: torch.dtype | str | Codec | None = None,
        overlap: bool | None = None,
        **options: Unpack[LoopOptions],
    ) -> None:
        scheme = PeriodicAveraging(period, delay, fragments, wire_dtype, None, overlap=overlap)
        super().__init__(module, scheme, **options)


class DiLoCo(Replicas):
    """DiLoCo in a custom training loop: LocalSGD with an outer optimizer on the averaged pseudo-gradient.

    It is used in the same way as :class:`LocalSGD`.

    Args:
        module: this rank's replica, not wrapped in DDP.
        period, outer_lr, outer_momentum, delay: same as in :class:`~lightning_gossip.DiLoCoStrategy`.
        fragments, wire_dtype, outer_warmup, overlap: same as in :class:`~lightning_gossip.DiLoCoStrategy`.
        options: as in :class:`LocalSGD`.

    Raises:
        ValueError, RuntimeError, RunStopped, SystemExit: as :class:`~lightning_gossip.Gossip`.
    """

    def __init__(
        self,
        module: nn.Module,
        period: Period = 15,
        *,
        outer_lr: float = 0.4,
        outer_momentum: float = 0.7,
        delay: int = 0,
        fragments: int = 1,
        wire_dtype: torch.dtype | str | Codec | None = "auto",
        outer_warmup: int = 300,
        overlap: bool | None = None,
        **options: Unpack[LoopOptions],
    ) -> None:
        scheme = diloco(period, outer_lr, outer_momentum, delay, fragments, wire_dtype, outer_warmup, overlap=overlap)
        super().__init__(module, scheme, **options)
