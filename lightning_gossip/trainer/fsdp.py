"""Modules that call ``fully_shard`` in ``configure_model``: their initialization, and what does not work with them."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from lightning_gossip.replica.checks.unsupported import sharding_refusal
from lightning_gossip.replica.sharding import sharded_layers
from lightning_gossip.trainer import materialize
from lightning_gossip.trainer.internals.names import MisconfigurationException
from lightning_gossip.trainer.run_strategy import RunStrategy


@contextmanager
def creating_empty(strategy: RunStrategy) -> Iterator[None]:
    """Return the context of ``init_module(empty_init=True)`` for a module that may be sharded later."""
    with materialize.EmptyInit(), torch.device("cpu"), strategy.precision_plugin.tensor_init_context():
        yield


@contextmanager
def configuring(strategy: RunStrategy) -> Iterator[None]:
    """Return the context of ``configure_model``, after which shards without values are initialized."""
    module = strategy.module
    empty = materialize.marked(module)
    try:
        yield
    except TypeError as error:
        reads_mesh = any("device_mesh" in frame.f_code.co_names for frame, _ in traceback.walk_tb(error.__traceback__))
        if reads_mesh and module.device_mesh is None and "NoneType" in str(error):
            raise MisconfigurationException(_without_mesh(strategy)) from error
        raise
    if accept_shards(strategy) or empty:
        materialize.initialize(module, empty, strategy.root_device)


def accept_shards(strategy: RunStrategy) -> bool:
    """Return whether the module is sharded; raise ``MisconfigurationException`` if it cannot train like this."""
    sharded = bool(sharded_layers(strategy.module))
    if why := (sharded and _refusal(strategy)) or sharding_refusal(strategy.module):
        raise MisconfigurationException(why)
    if sharded and (ranks := strategy.running.ranks) is not None:
        ranks.group.set_timeout(strategy.options.timeout)  # FSDP would wait half an hour for a rank that stands still
    return sharded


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
