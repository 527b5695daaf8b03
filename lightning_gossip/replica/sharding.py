"""Replicas whose parameters FSDP2 has divided among several ranks.

**A rank treats its shards as its parameters, and exchanges with its counterparts**, the ranks that hold the same shards
of the other replicas. Blocks of 128 values, hashes, checks for NaN and the distance to a partner therefore cover one
rank's shards. The consensus distance and the division into fragments cover the whole model. Tensors that are not
sharded, such as buffers, are those of the replica's first rank in the consensus model.
"""

import sys
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Literal, TypeGuard
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_gossip.coordination.collectives import gathered_plain, group_rank, over

if TYPE_CHECKING:  # these imports take a second, so their classes are looked up only in scripts that have made them
    from torch.distributed.tensor import DTensor


class LocalShard(nn.Parameter):
    """This rank's part of the distributed tensor ``whole``, as an ordinary tensor in the same memory."""

    whole: DTensor

    @property
    def requires_grad(self) -> bool:  # type: ignore[override]
        """Whether the whole tensor requires a gradient."""
        return self.whole.requires_grad

    @property
    def grad(self) -> Tensor | None:  # type: ignore[override]
        """The gradient of the whole tensor."""
        return self.whole.grad


_shards: WeakValueDictionary[int, LocalShard] = WeakValueDictionary()
"""By the id of the whole tensor: `module.to` refuses a DTensor with a weak reference, and drops its attributes."""


def is_distributed(value: object) -> TypeGuard[DTensor]:
    """Whether ``value`` is a ``DTensor``."""
    return isinstance(value, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def local(value: Any) -> Any:
    """Return this rank's shard of a ``DTensor``, which is the same object at each call; other values as they are."""
    if not is_distributed(value):
        return value
    data = value._local_tensor.detach()
    if (shard := _shards.get(id(value))) is None:
        shard = _shards[id(value)] = LocalShard(data, requires_grad=False)
        shard.whole = value
    shard.data = data  # FSDP may have moved it, to pad it
    return shard


def whole(tensor: Tensor) -> Tensor:
    """Return the distributed tensor of a shard, without communication; any other tensor as it is."""
    return tensor.whole if isinstance(tensor, LocalShard) else tensor


def with_shard(like: Tensor, shard: Tensor) -> Tensor:
    """Return a tensor that is distributed as ``like`` is, with ``shard`` on this rank; ``shard`` if ``like`` is not."""
    if not is_distributed(like):
        return shard
    return like.from_local(shard, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())


def sharded_layers(module: nn.Module) -> list[Any]:
    """Return the parts of a module on which ``fully_shard`` was called."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", None)
    if kind is None or not kind.__subclasses__():  # `fully_shard` makes one; this spares each step a walk
        return []
    return [layer for layer in module.modules() if isinstance(layer, kind)]


def local_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters by name, with this rank's shards in the place of sharded ones."""
    if not (layers := sharded_layers(module)):
        return dict(module.named_parameters())
    for layer in layers:
        layer.reshard()  # after a forward pass without a backward pass, a layer may still hold gathered copies
    return {name: local(p) for name, p in module.named_parameters()}


def along(module: Any, dimension: Literal["replica", "member"]) -> AbstractContextManager[None]:
    """Return a context for collectives of counterparts (``"replica"``), or of one replica's ranks (``"member"``).

    It has no effect unless ``module`` is sharded over its ``device_mesh``.
    """
    return over(module.device_mesh.get_group(dimension)) if sharded_layers(module) else nullcontext()


def assembled(state: Mapping[str, Any], module: nn.Module) -> dict[str, Any]:
    """Return a nested ``state`` with whole tensors on the CPU; a collective of the ranks of a sharded replica.

    Only the first rank keeps them. The others hold one at a time, and get None in their places.

    Raises:
        RuntimeError: if the ranks have different sharded entries.
    """
    with along(module, "member"):
        shapes = gathered_plain([tuple(value.shape) for value in tree_leaves(state) if is_distributed(value)])
        keeps = group_rank() == 0
    if any(other != shapes[0] for other in shapes):
        raise RuntimeError("The ranks of a replica save different sharded tensors. Change checkpoints on all ranks.")
    kept: dict[tuple[Any, ...], Tensor] = {}  # by place, so that a file has tied weights once

    def assemble(tensor: DTensor) -> Tensor | None:
        # after `fit` the shards are on the CPU, which NCCL does not serve
        kind = tensor.device_mesh.device_type
        there: Any = with_shard(tensor, tensor.to_local().detach().to(kind))
        values = there.full_tensor()
        torch.get_device_module(kind).synchronize(values.device)  # a forked rank ends next, and would cut it short
        return kept.setdefault((local(tensor).data_ptr(), tensor.shape), values.cpu()) if keeps else None

    return dict(tree_map_only(is_distributed, assemble, state))
