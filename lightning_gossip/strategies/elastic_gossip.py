"""Elastic gossip (Pramod 2018, "Elastic Gossip: Distributing Neural Network Training…", arXiv:1812.02407)."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch

from lightning_gossip.exchange.schemes import PairwiseGossip
from lightning_gossip.exchange.stats import NonFinite
from lightning_gossip.membership.replica_group import ReplicaSize
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.schedule import Chooser, Peers
from lightning_gossip.strategies.base import ReplicaStrategy
from lightning_gossip.trainer.internals.names import Accelerator, CheckpointIO, ClusterEnvironment, Precision
from lightning_gossip.trainer.options import LOST_AFTER, TIMEOUT, CommonOptions, EpochEnds, Evaluate, StartMethod


class ElasticGossipStrategy(ReplicaStrategy):
    """Elastic gossip: partners move towards each other by the same amount, which keeps the mean of the replicas.

    θ_i ← θ_i + u_i − α Σ_{k ∈ K_i} (s_i − s_k), where K_i contains the rank that i chose and those that chose i.

    An outer step helps if exchanges are rare (``period`` of 25 and more). Each replica uses its change since the last
    round as the gradient of an SGD step with Nesterov momentum, as DiLoCo does with the mean, and exchanges the result
    (:mod:`~lightning_gossip.rules.outer`). The mean of the replicas then follows DiLoCo's rule, with pairs instead of
    an all-reduce. Each rank keeps two more copies of the exchanged parameters: those at the start of the round, and the
    momentum. A narrower ``wire_dtype`` needs a third copy, about as large as the bytes that it saves.

    Args:
        alpha: α in (0, 1]; with ½, both partners take their mean. A warning at set-up reports an α above the schedule's
            stability limit (:func:`~lightning_gossip.rules.schedule.stability_limit`). ½ is stable on every named
            schedule; on your own schedule the limit may be lower, down to 2 / world size.
        probability: in (0, 1]: probability that a rank (``uniform``, ``weighted``) or a pair (other schedules) takes
            part in a round.
        period: steps from one round to the next, at least 1.
        peers: schedule of partners: ``"matching"``, ``"uniform"``, ``"weighted"`` (or a
            :class:`~lightning_gossip.rules.schedule.WeightedPeers`), ``"ring"``, ``"exponential"``, or your own object
            with ``choices(step, world_size)``.
        delay: steps from the start of an exchange to its application, from 0 to ``period - 1``.
        wire_dtype: dtype (or its name) in which snapshots are sent if it is narrower than the parameter's.
            ``torch.bfloat16`` and ``torch.float16`` halve the bytes of float32. float16 overflows beyond 65,504.
            ``"int8"`` and ``"int4"`` send a quarter and an eighth, with a common scale for each 128 values.
        evaluate: ``"consensus"`` or ``"replica"``: the model that validation and test use, and that remains after
            ``fit``.
        seed: seed of the schedule, at least 0; the same on all ranks.
        timeout: longest duration of an exchange, including the wait for the partners. The run ends if an exchange takes
            longer, even if the partner is only slow. At validations, checkpoints and the end, where all ranks wait for
            each other: how long a rank waits for one that gives no sign of life.
        shared_memory: if True, ranks on the same host read each other's snapshots from shared memory instead of sending
            them over loopback. Each pair checks by itself whether this works. Linux only; page-locked on CUDA.
        min_replicas: None: the run ends when the first rank is lost. A number: the run starts with at least this many
            ranks and continues while this many are left. Lost ranks are skipped, and partners are drawn from the
            remaining ranks. Needs gloo, and a separate process for the run's store, which the launchers of this package
            start.
        restarts: with ``min_replicas``: how often the launchers of this package restart the process of each lost rank.
            The new process joins with the state of a rank that trains, as does a process that is started by hand.
        lost_after: with ``min_replicas``: a rank without a sign of life for this time counts as lost; more than 2 s.
        nonfinite: handling of a replica with NaN or infinite parameters, which is never mixed into another one.
            ``"heal"``: it takes the parameters of a partner, and its optimizers are reset. ``"error"``: the rank that
            finds it ends. None means ``"heal"`` with ``min_replicas``, and else ``"error"``.
        asynchronous: if True, ranks exchange at their own pace and wait for each other only at validations, checkpoints
            and the end. In its own rounds a rank requests an exchange and continues to train; the other rank answers at
            once. Each applies the exchange at the end of its current step. Only the optimizers change the mean of the
            replicas, whatever the order of events. `period` and `probability` count a rank's own steps. Needs `delay=0`
            and the CPU.
        outer_lr: η, above 0, of the outer step. With momentum, DiLoCo's 0.7 is a good start.
        outer_momentum: γ, at least 0 and below 1, of the outer step; DiLoCo uses 0.9. ``outer_lr=1`` and
            ``outer_momentum=0`` give plain elastic gossip.
        outer_warmup: steps at the start of the training in which the outer momentum rises from 0, and the outer
            learning rate goes from 1 to ``outer_lr``; for a start from random weights.
        dealt: if True, ranks request batches on demand, so that faster ranks train more of them. If False, each
            rank gets an equal share. None means True with ``asynchronous=True`` if the loader allows it.
        epoch_ends: with equal shares: end the epoch when the ``"first"`` rank or when ``"all"`` ranks have finished
            theirs.
        accelerator, parallel_devices, cluster_environment, checkpoint_io: as for Lightning's ``DDPStrategy``.
        precision_plugin, process_group_backend, start_method: likewise.
        replica_size: number of neighbouring ranks that train one replica together with DDP, or ``"node"`` for all ranks
            of a machine. The first rank of each replica exchanges for it.
        ddp: arguments of Lightning's ``DDPStrategy`` for these ranks, such as ``find_unused_parameters``, with
            ``replica_size``.

    Raises:
        ValueError: for an argument that is not allowed.

    Example::

        Trainer(devices=4, strategy=ElasticGossipStrategy(alpha=0.5, period=32))
    """

    def __init__(
        self,
        alpha: float = 0.5,
        probability: float = 1.0,
        period: int = 1,
        peers: str | Peers | Chooser = "matching",
        delay: int = 0,
        wire_dtype: torch.dtype | str | None = None,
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
        **ddp: Any,
    ) -> None:
        options = CommonOptions.pick(locals())
        timing = probability, period, peers, delay, seed, asynchronous
        outer = OuterStep(outer_lr, outer_momentum, outer_warmup)
        scheme = PairwiseGossip("elastic", alpha, *timing, wire_dtype, shared_memory, outer)
        scheme.check_backend(process_group_backend)
        super().__init__(scheme, options)
