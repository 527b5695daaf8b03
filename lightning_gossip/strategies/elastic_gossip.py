"""Elastic gossip (Pramod 2018, "Elastic Gossip: Distributing Neural Network Training…", arXiv:1812.02407)."""

from typing import Unpack

import torch

from lightning_gossip.compression.codec import Codec
from lightning_gossip.exchange.select import gossip_scheme
from lightning_gossip.rules.mixing import MixingRule
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Chooser, Peers
from lightning_gossip.strategies.base import ReplicaStrategy
from lightning_gossip.strategies.constructor import takes_options
from lightning_gossip.trainer.options import CommonOptions, OptionsWithDDP


class ElasticGossipStrategy(ReplicaStrategy):
    """Elastic gossip: partners move towards each other by the same amount, which keeps the mean of the replicas.

    Example::

        Trainer(strategy=ElasticGossipStrategy(alpha=0.5, period=8, replicas_per_node=4))

    To train from scratch, move the momentum from the optimizer into the exchange. Set the optimizer's momentum (or
    Adam's β₁) to 0, and double SGD's learning rate, or halve Adam's::

        torch.optim.SGD(parameters, lr=0.2, momentum=0)  # in place of lr=0.1, momentum=0.9
        ElasticGossipStrategy(period=8, delay=3, wire_dtype="int8", outer_momentum=0.8)

    The update is θ_i ← θ_i + u_i − α Σ_{k ∈ K_i} (s_i − s_k). Here u is the optimizer's update, s is a snapshot of the
    weights after that update, and K_i contains the peer that rank i chose and the peers that chose it.

    Args:
        alpha: mixing weight α, in (0, 1]. With 0.5, two partners average their weights, which is stable on all built-in
            topologies. A value above the topology's :func:`~lightning_gossip.rules.topologies.stability_limit` causes a
            warning.
        period: number of optimizer steps between gossip rounds.
        delay: number of steps for which an exchange overlaps with training before it is applied. Must be less than
            ``period``.
        wire_dtype: how weights are compressed. None sends them uncompressed. ``torch.bfloat16`` and ``torch.float16``
            (for values up to 65,504) halve the traffic of float32, and ``"int8"`` and ``"int4"`` use block-wise
            quantization. With ``"int8"``, rounding can change untrained weights that share a block with trained ones.
            You can also pass your own :class:`~lightning_gossip.Codec`.
        outer_lr, outer_momentum: learning rate and momentum of a DiLoCo-style outer optimizer, which each replica
            applies before mixing (:mod:`~lightning_gossip.rules.outer`). The defaults disable that optimizer.
            ``outer_lr=0.7`` with ``outer_momentum=0.9`` helps if ``period`` is 25 or more. With an outer momentum, an
            optimizer whose own momentum or β₁ to the power of ``period`` exceeds 0.1 causes a warning.
        outer_warmup: number of initial steps in which the outer momentum rises from 0. It helps ``outer_momentum=0.9``
            with a long period to train from scratch.
        asynchronous: if True, ranks do not wait for stragglers. They synchronize only for validation, for checkpoints
            and at the end of training. ``period`` then counts each rank's own steps, and ``delay`` must be 0.
        overlap: if False, replicas step first and then mix. If True, the snapshot is taken before the step and sent
            during it, as in the paper. That hides up to one step of communication, but needs a lower learning rate with
            a short period. None means True with ``delay`` or ``asynchronous=True``, which requires it, and else False.
        peers: the topology. ``"hierarchical"`` draws random pairs, mostly within nodes, so that a node sends at most
            one copy of the model per step to other nodes. ``"matching"`` draws random pairs regardless of nodes. The
            others are ``"uniform"``, ``"weighted"``, ``"ring"``, ``"exponential"``, and your own object with a method
            ``choices(step, world_size)``, which returns a peer or a list of peers for each rank.
        probability: probability that a pair exchanges in a round, in (0, 1]. With the ``"uniform"`` and ``"weighted"``
            topologies, it is the probability that a rank chooses a peer.
        seed: random seed of the topology. Must be the same on all ranks.
        mixing: a :class:`~lightning_gossip.MixingRule` that replaces the constant ``alpha``.
        shared_memory: if True, ranks on the same Linux node exchange through shared memory.

    :class:`~lightning_gossip.trainer.options.CommonOptions` describes the other arguments, which all strategies share.
    """

    @takes_options
    def __init__(
        self,
        alpha: float = 0.5,
        *,
        period: int = 1,
        delay: int = 0,
        wire_dtype: torch.dtype | str | Codec | None = None,
        outer_momentum: float = 0.0,
        outer_lr: float = 1.0,
        outer_warmup: int = 0,
        asynchronous: bool = False,
        overlap: bool | None = None,
        peers: str | Peers | Chooser = "hierarchical",
        probability: float = 1.0,
        seed: int = 0,
        mixing: MixingRule | None = None,
        shared_memory: bool = True,
        **options: Unpack[OptionsWithDDP],
    ) -> None:
        common = CommonOptions.of(options)
        outer = OuterStep(outer_lr, outer_momentum, outer_warmup)
        scheme = gossip_scheme(asynchronous)(
            variant="elastic",
            alpha=alpha,
            probability=probability,
            period=period,
            peers=peers,
            delay=delay,
            seed=seed,
            asynchronous=asynchronous,
            wire_dtype=wire_dtype,
            shared_memory=shared_memory,
            outer=outer,
            mixing=mixing,
            overlap=overlap,
        )
        scheme.check_backend(common.process_group_backend)
        super().__init__(scheme, common)
