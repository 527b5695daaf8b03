"""The process groups of a replica, and modules that call ``fully_shard``: their start, and what does not work."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from traceback import walk_tb
from typing import Any

import torch

from lightning_gossip.coordination.collectives import gathered_plain, over
from lightning_gossip.membership.replica_group import create_group
from lightning_gossip.membership.replica_size import ReplicaGroup, ranks_per_replica
from lightning_gossip.replica.late_gradients import LateGradients
from lightning_gossip.replica.sharding import sharded_layers
from lightning_gossip.trainer.internals import hooks, patches
from lightning_gossip.trainer.internals.names import MisconfigurationException
from lightning_gossip.trainer.replica_layout import SingleRank
from lightning_gossip.trainer.replica_size import materialize
from lightning_gossip.trainer.run_strategy import RunStrategy


class SeveralRanks(SingleRank):
    """A replica that several ranks train with DDP, or that ``configure_model`` may shard among them."""

    def connect(self) -> None:
        """Create the replica's process groups and the module's ``device_mesh``, unless ranks can be lost."""
        strategy, options = self.strategy, self.strategy.options
        if options.replica_size != 1 and not options.elastic:
            ranks = self._join(ranks_per_replica(options.replica_size, gathered_plain(strategy.node_rank)))
            if strategy.lightning_module is not None:
                patches.assign(strategy.lightning_module, _device_mesh=ranks.mesh)

    def _join(self, size: int) -> ReplicaGroup:
        run = self.strategy.running
        run.ranks = run.membership.join_replica(size, partial(create_group, device=self.strategy.root_device))
        return run.ranks

    def creating_empty(self) -> AbstractContextManager[None] | None:
        """Create parameters without values, if they may be sharded later."""
        return None if self.strategy.options.replica_size == 1 else self._marking()

    @contextmanager
    def _marking(self) -> Iterator[None]:
        with materialize.EmptyInit(), torch.device("cpu"), self.strategy.precision_plugin.tensor_init_context():
            yield

    @contextmanager
    def configuring(self) -> Iterator[None]:
        """Initialize the shards that have no values after ``configure_model``."""
        module = self.strategy.module
        empty = materialize.marked(module)
        try:
            yield
        except TypeError as error:
            reads_mesh = any("device_mesh" in frame.f_code.co_names for frame, _ in walk_tb(error.__traceback__))
            if reads_mesh and module.device_mesh is None and "NoneType" in str(error):
                raise MisconfigurationException(_without_mesh(self.strategy)) from error
            raise
        self._check_shards()
        if sharded_layers(module) or empty:
            materialize.initialize(module, empty, self.strategy.root_device)

    def setup(self) -> None:
        """With ``min_replicas``, take the replica's process group, which a joining rank may have replaced by now."""
        if self.strategy.options.elastic and self.strategy.ranks_per_replica > 1:
            self._join(self.strategy.ranks_per_replica)
        super().setup()

    def wrap(self) -> None:
        """Wrap the module in DDP, unless it is sharded."""
        strategy = self.strategy
        if strategy.running.ranks is None or sharded_layers(strategy.module):
            super().wrap()
            return
        is_joining = strategy.running.membership.joining
        with _equally_frozen(strategy.module, strategy.running.ranks) if is_joining else nullcontext():
            strategy.configure_ddp()
            wrapper: Any = strategy.model
            late = LateGradients(wrapper)
        hooks.before_backward(strategy, strategy.running.closing, partial(late.before_backward, wrapper))

    def _check_shards(self) -> None:
        strategy = self.strategy
        sharded = sharded_layers(self.strategy.module)
        if sharded:
            why = _refusal(strategy)
            if why:
                raise MisconfigurationException(why)
        super()._check_shards()
        if sharded:
            ranks = strategy.running.ranks
            if ranks is not None:
                ranks.group.set_timeout(strategy.options.timeout)  # FSDP would wait half an hour for a rank that hangs


@contextmanager
def _equally_frozen(module: torch.nn.Module, ranks: ReplicaGroup) -> Iterator[None]:
    """Freeze what only some ranks of a rejoining replica train, and unfreeze it on all afterwards; a collective.

    A process that has outlived the loss of its replica may have unfrozen parameters that a restarted one has not.
    """
    parameters = dict(module.named_parameters())
    with over(ranks.host_group):
        trained = gathered_plain([name for name, p in parameters.items() if p.requires_grad])
    of_some = set().union(*trained) - set(parameters).intersection(*trained)
    unequal = [p for name, p in parameters.items() if name in of_some]
    for p in unequal:
        p.requires_grad_(False)
    try:
        yield
    finally:
        for p in unequal:
            p.requires_grad_(True)


def _refusal(strategy: RunStrategy) -> str:
    options, ranks = strategy.options, strategy.running.ranks
    if ranks is None or ranks.mesh is None:
        return _without_mesh(strategy)
    if strategy.root_device.type != "cpu" and any(map(_offloads, sharded_layers(strategy.module))):
        return (
            "`CPUOffloadPolicy` is not supported: shards are exchanged on their device. Raise `replica_size` instead."
        )
    if ranks.mesh.device_type != strategy.root_device.type:
        return f"Shards on GPUs need NCCL. Remove `process_group_backend={options.process_group_backend!r}`."
    if options.nonfinite == "heal":
        return "`nonfinite` must be 'error' with a sharded module, got 'heal': each rank sees only its own shards."
    if options.ddp:
        return f"A sharded module is not wrapped in DDP. Remove `{'`, `'.join(options.ddp)}`."
    if strategy.synchronizes_layers:
        return (
            "`sync_batchnorm=True` cannot replace layers that are sharded. Call `convert_sync_batchnorm` with"
            ' `self.device_mesh.get_group("member")` before `fully_shard`.'
        )
    return ""


def _offloads(layer: Any) -> bool:
    state = layer._get_fsdp_state()
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return any(parameter.offload_to_cpu for group in filter(None, groups) for parameter in group.fsdp_params)


def _without_mesh(strategy: RunStrategy) -> str:
    if not strategy.scheme.synchronous:
        return "Downpour and `asynchronous=True` cannot train a sharded module. Use a synchronous strategy."
    if strategy.options.elastic:
        return (
            f"`min_replicas` must be None with a sharded module, got {strategy.options.min_replicas}. To continue after"
            " a lost node, restart all ranks from a checkpoint."
        )
    return "`replica_size` must be 'node' or above 1 with a sharded module, got 1. The ranks of a replica share it."
