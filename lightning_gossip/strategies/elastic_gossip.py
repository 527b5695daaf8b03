"""Elastic gossip (Pramod 2018, "Elastic Gossip: Distributing Neural Network Training…", arXiv:1812.02407)."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch

from lightning_gossip.compression.codec import Codec
from lightning_gossip.exchange.schemes import PairwiseGossip
from lightning_gossip.exchange.stats import NonFinite
from lightning_gossip.membership.replica_group import ReplicaSize
from lightning_gossip.rules.mixing import MixingRule
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.schedule import Chooser, Peers
from lightning_gossip.strategies.base import ReplicaStrategy
from lightning_gossip.trainer.internals.names import Accelerator, CheckpointIO, ClusterEnvironment, Precision
from lightning_gossip.trainer.options import LOST_AFTER, TIMEOUT, CommonOptions, EpochEnds, Evaluate, StartMethod


class ElasticGossipStrategy(ReplicaStrategy):
    """Elastic gossip: partners move towards each other by the same amount, which keeps the mean of the replicas.

    Example::

        Trainer(devices=4, strategy=ElasticGossipStrategy(alpha=0.5, period=8))

    θ_i ← θ_i + u_i − α Σ_{k ∈ K_i} (s_i − s_k), where K_i contains the rank that i chose and those that chose i.

    Args:
        alpha: α in (0, 1]; with ½, both partners take their mean. A value above the schedule's
            :func:`~lightning_gossip.rules.schedule.stability_limit` gets a warning; ½ is stable with all named ones.
        mixing: a :class:`~lightning_gossip.MixingRule` that replaces the constant ``alpha``.
        period: steps from one round to the next.
        probability: in (0, 1], that a pair takes part in a round; with ``uniform`` and ``weighted``, a rank.
        peers: ``"matching"``, ``"uniform"``, ``"weighted"``, ``"ring"``, ``"exponential"``, or an object with
            ``choices(step, world_size)``.
        seed: of the schedule, the same on all ranks.
        delay: steps from the start of an exchange to its application, below ``period``.
        asynchronous: if True, ranks exchange at their own pace, and wait for each other only at validations,
            checkpoints and the end. ``period`` then counts a rank's own steps, and ``delay`` must be 0.
        wire_dtype: ``torch.bfloat16`` or ``torch.float16`` (up to 65,504) sends half the bytes of float32, ``"int8"`` a
            quarter, and ``"int4"`` an eighth. None sends the parameters as they are.
        shared_memory: if True, ranks on one Linux host read each other's snapshots directly.
        outer_lr, outer_momentum: of DiLoCo's outer step, which each replica takes before it mixes
            (:mod:`~lightning_gossip.rules.outer`). 0.7 and 0.9 help from a ``period`` of 25 on; 1 and 0 turn it off.
        outer_warmup: steps at the start in which the outer momentum rises from 0; for random weights.

    :class:`~lightning_gossip.trainer.options.CommonOptions` describes the other arguments, which all strategies share.
    """

    def __init__(
        self,
        alpha: float = 0.5,
        probability: float = 1.0,
        period: int = 1,
        peers: str | Peers | Chooser = "matching",
        delay: int = 0,
        wire_dtype: torch.dtype | str | Codec | None = None,
        evaluate: Evaluate = "consensus",
        seed: int = 0,
        timeout: timedelta = TIMEOUT,
        shared_memory: bool = True,
        min_replicas: int | None = None,
        restarts: int = 0,
        lost_after: timedelta = LOST_AFTER,
        nonfinite: NonFinite | None = None,
        asynchronous: bool = False,
        outer_lr: float = 1.0,
        outer_momentum: float = 0.0,
        dealt: bool | None = None,
        epoch_ends: EpochEnds = "all",
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        process_group_backend: str | None = None,
        start_method: StartMethod = "popen",
        replica_size: ReplicaSize = 1,
        outer_warmup: int = 0,
        mixing: MixingRule | None = None,
        **ddp: Any,
    ) -> None:
        options = CommonOptions.pick(locals())
        scheme = PairwiseGossip(
            "elastic",
            alpha=alpha,
            probability=probability,
            period=period,
            peers=peers,
            delay=delay,
            seed=seed,
            asynchronous=asynchronous,
            wire_dtype=wire_dtype,
            shared_memory=shared_memory,
            outer=OuterStep(outer_lr, outer_momentum, outer_warmup),
            mixing=mixing,
        )
        scheme.check_backend(process_group_backend)
        super().__init__(scheme, options)
