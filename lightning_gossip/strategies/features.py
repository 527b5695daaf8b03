"""Selects a strategy's optional features, such as fault tolerance, and imports each only if it is turned on."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from lightning_gossip.replica.sharding import sharded_layers
from lightning_gossip.trainer.data.shards import BatchDistribution
from lightning_gossip.trainer.epochs.decisions import runs_ahead
from lightning_gossip.trainer.internals.names import is_overridden, pl
from lightning_gossip.trainer.replica_layout import SingleRank, WholeTensors
from lightning_gossip.trainer.run_strategy import RunStrategy
from lightning_gossip.trainer.stages import AlignBatches
from lightning_gossip.trainer.start import FixedRanks


@dataclass
class Features:
    """The components of a strategy that depend on its arguments. They hold no state, so they are never pickled.

    Attributes:
        ranks: connects this process to the other ranks, with or without fault tolerance.
        layout: groups the ranks that train one replica together (``replica_size``).
        tensors: converts between the tensors in a checkpoint and those of a module that FSDP2 has sharded.
        batches: creates ``strategy.batches``, which distributes the training batches over the ranks.
        align: evens out the ranks' evaluation batches, if their batch sizes may differ.
    """

    ranks: FixedRanks
    layout: SingleRank
    tensors: WholeTensors
    batches: Callable[..., BatchDistribution] = BatchDistribution
    align: AlignBatches | None = None


def select_features(strategy: RunStrategy) -> Features:
    """Import the features that the strategy's arguments and its module select."""
    options, module = strategy.options, strategy.lightning_module
    is_sharded = module is not None and bool(sharded_layers(module))
    features = Features(FixedRanks(), SingleRank(strategy), WholeTensors(module))
    if options.min_replicas is not None:
        from lightning_gossip.trainer.data.remaining_batches import ElasticBatches
        from lightning_gossip.trainer.failover.install import ElasticRanks

        features.ranks = ElasticRanks()
        features.batches = ElasticBatches
    if options.load_balancing or runs_ahead(strategy.scheme):
        from lightning_gossip.trainer.data.evaluation_batches import aligning_batches
        from lightning_gossip.trainer.load_balancing.distribution import HeterogeneousBatches

        features.batches = HeterogeneousBatches  # which also handles lost ranks, and measures the speedup
        features.align = None if options.load_balancing else aligning_batches
    elif strategy.num_nodes > 1:
        from lightning_gossip.trainer.speedup import SpeedupMeter

        features.batches = partial(features.batches, meter=SpeedupMeter)
    if options.replica_size != 1 or is_sharded or _may_shard(module):
        from lightning_gossip.trainer.replica_size.layout import SeveralRanks

        features.layout = SeveralRanks(strategy)
    if is_sharded:
        from lightning_gossip.trainer.replica_size.checkpoints import ShardedTensors

        features.tensors = ShardedTensors(module)
    return features


def _may_shard(module: pl.LightningModule | None) -> bool:
    """Whether the module has a hook for ``fully_shard``, which needs a clear error without ``replica_size``."""
    return any(
        is_overridden(hook, module, pl.LightningModule) for hook in ("configure_model", "configure_sharded_model")
    )
