"""Checkpoints of sharded replicas: the ``.ckpt`` has whole tensors, and each replica file has the shards of its rank.

Hooks see a checkpoint with ``DTensor`` objects. No file contains one, so that all load without a process group.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.optim import Optimizer
from torch.utils._pytree import tree_map, tree_map_only

from lightning_gossip.replica.sharding import is_distributed, sharded_layers, with_shard

_SHARD = "lightning_gossip_shard"
"""Key of the values in the dict that stands for a ``DTensor`` in a replica file."""


def packed(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Return ``checkpoint`` with this rank's shards as plain data; a collective of the replica's ranks."""

    def pack(tensor: Any) -> dict[str, Any]:
        dim = getattr(tensor.placements[0], "dim", None)
        values = tensor.full_tensor() if dim is None else tensor.to_local()
        return {_SHARD: values.detach(), "dim": dim, "shape": tuple(tensor.shape), "stride": tensor.stride()}

    return dict(tree_map_only(is_distributed, pack, checkpoint))


def unpacked(checkpoint: dict[str, Any], mesh: DeviceMesh) -> dict[str, Any]:
    """Undo :func:`packed`, for the ranks of ``mesh``."""
    from torch.distributed.tensor import DTensor, Replicate, Shard

    def is_packed(value: Any) -> bool:
        return isinstance(value, dict) and _SHARD in value

    def unpack(value: Any) -> Any:
        if not is_packed(value):
            return value
        placement = Replicate() if value["dim"] is None else Shard(value["dim"])
        shape, stride = torch.Size(value["shape"]), value["stride"]
        return DTensor.from_local(value[_SHARD], mesh, [placement], shape=shape, stride=stride)

    return dict(tree_map(unpack, checkpoint, is_leaf=is_packed))


def for_module(checkpoint: Mapping[str, Any], module: nn.Module) -> Mapping[str, Any]:
    """Return ``checkpoint`` with this rank's shards in the place of the whole tensors that ``module`` has sharded."""
    if not sharded_layers(module):
        return checkpoint
    present = module.state_dict()
    state = {name: _cut(value, present.get(name)) for name, value in checkpoint["state_dict"].items()}
    return {**checkpoint, "state_dict": state}


def for_optimizers(checkpoint: Mapping[str, Any], module: nn.Module, optimizers: list[Optimizer]) -> Mapping[str, Any]:
    """Return ``checkpoint`` with shards of the entries in optimizers' states that have their parameter's shape."""
    if not sharded_layers(module):
        return checkpoint
    return {**checkpoint, "optimizer_states": list(map(_for_optimizer, checkpoint["optimizer_states"], optimizers))}


def _for_optimizer(state: dict[str, Any], optimizer: Optimizer) -> dict[str, Any]:
    keys, tensors = (
        [p for group in groups for p in group["params"]] for groups in (state["param_groups"], optimizer.param_groups)
    )
    parameters = dict(zip(keys, tensors, strict=False))  # the optimizer reports other lengths
    cut = {
        key: {name: _cut(value, parameters.get(key)) for name, value in entries.items()}
        for key, entries in state["state"].items()
    }
    return state | {"state": cut}


def _cut(value: Any, like: Any) -> Any:
    if not (is_distributed(like) and type(value) is Tensor and value.shape == like.shape):
        return value
    placement: Any = like.placements[0]
    dim, mesh = placement.dim, like.device_mesh
    start = min(value.size(dim), -(-value.size(dim) // mesh.size()) * mesh.get_local_rank())
    return with_shard(like, value.narrow(dim, start, like.to_local().size(dim)).clone())
