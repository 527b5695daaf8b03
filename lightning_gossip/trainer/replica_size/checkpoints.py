"""Checkpoints of sharded replicas: the ``.ckpt`` has whole tensors, and each replica file has the shards of its rank.

Hooks see a checkpoint with ``DTensor`` objects. No file contains one, so that all load without a process group.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_map, tree_map_only

from lightning_gossip.checkpointing.references import CHECKPOINT, Reference
from lightning_gossip.checkpointing.trees import Keys, leaves, place
from lightning_gossip.replica.sharding import assembled, is_distributed, sharded_layers, with_shard
from lightning_gossip.trainer.checkpoints.saved_state import CURRENT_STATE, STATE
from lightning_gossip.trainer.replica_layout import Files, WholeTensors

_SHARD = "lightning_gossip_shard"
"""Key of the values in the dict that stands for a ``DTensor`` in a replica file."""


class ShardedTensors(WholeTensors):
    """Converts checkpoints between the shards of this rank and whole tensors."""

    def for_files(self, replica: dict[str, Any], consensus: dict[str, Any]) -> Files:
        """Pack this rank's shards, and assemble the consensus model on the first replica; a collective of its ranks."""
        if self.module.device_mesh.get_local_rank("replica") != 0:
            return packed(replica), {}, {}
        return packed(replica), assembled(consensus, self.module), slices(replica, consensus)

    def from_file(self, replica: dict[str, Any]) -> dict[str, Any]:
        """Undo :func:`packed`, for the ranks that share ``module``."""
        from torch.distributed.tensor import DTensor, Replicate, Shard

        def is_packed(value: Any) -> bool:
            return isinstance(value, dict) and _SHARD in value

        def unpack(value: Any) -> Any:
            if not is_packed(value):
                return value
            placement = Replicate() if value["dim"] is None else Shard(value["dim"])
            shape = torch.Size(value["shape"])
            mesh = self.module.device_mesh["member"]
            return DTensor.from_local(value[_SHARD], mesh, [placement], shape=shape, stride=value["stride"])

        return dict(tree_map(unpack, replica, is_leaf=is_packed))

    def for_module(self, checkpoint: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return ``checkpoint`` with this rank's shards in the place of whole tensors.

        ``WeightAveraging`` gets the given checkpoint next. The states that it loads into shards are cut there too.
        """
        present = self.module.state_dict()
        keys = checkpoint.keys() & {STATE, CURRENT_STATE}
        cut = {key: {name: _cut(value, present.get(name)) for name, value in checkpoint[key].items()} for key in keys}
        averages = (getattr(callback, "_average_model", None) for callback in self.module.trainer.callbacks)
        if not any(average is not None and sharded_layers(average) for average in averages):
            keys.discard(STATE)
        if isinstance(checkpoint, dict):
            checkpoint.update({key: cut[key] for key in keys})
        return {**checkpoint, **cut}

    def for_optimizers(self, checkpoint: Mapping[str, Any], optimizers: list[Optimizer]) -> Mapping[str, Any]:
        """Return ``checkpoint`` with shards of the optimizer states that have their parameter's shape."""
        states = list(map(_for_optimizer, checkpoint["optimizer_states"], optimizers, strict=False))
        return {**checkpoint, "optimizer_states": states}


def packed(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Return ``checkpoint`` with this rank's shards as plain data; a collective of the replica's ranks."""

    def pack(tensor: Any) -> dict[str, Any]:
        dim = getattr(tensor.placements[0], "dim", None)
        values = tensor.full_tensor() if dim is None else tensor.to_local()
        return {_SHARD: values.detach(), "dim": dim, "shape": tuple(tensor.shape), "stride": tensor.stride()}

    return dict(tree_map_only(is_distributed, pack, checkpoint))


def slices(replica: Mapping[str, Any], consensus: Mapping[str, Any]) -> dict[Keys, Reference]:
    """Return which shards of the :func:`packed` ``replica`` are parts of the whole tensors of ``consensus``."""
    theirs = dict(leaves(consensus))
    references: dict[Keys, Reference] = {}
    for keys, tensor in leaves(replica):
        other = theirs.get(keys)
        is_shard = is_distributed(tensor) and tensor.placements[0].is_shard()
        if is_shard and is_distributed(other) and place(tensor.to_local()) == place(other.to_local()):
            references[*keys, _SHARD] = Reference(CHECKPOINT, keys, _part(tensor))
    return references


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
    return with_shard(like, value.narrow(*_part(like)).clone())


def _part(tensor: Any) -> tuple[int, int, int]:
    """Return dimension, start and length of this rank's shard."""
    dim, mesh = tensor.placements[0].dim, tensor.device_mesh
    start = min(tensor.size(dim), -(-tensor.size(dim) // mesh.size()) * mesh.get_local_rank())
    return dim, start, tensor.to_local().size(dim)
