"""Transfer of parts of a checkpoint to the ranks whose disks lack them."""

from typing import Any

import torch
from torch import Tensor

from lightning_gossip.checkpointing.trees import arrays, replaced
from lightning_gossip.coordination.collectives import broadcast_, collective_device, first_ranks, group_rank
from lightning_gossip.replica.tensors import flat_view

_CHUNK = 8 * 2**20
"""Bytes of one broadcast: few enough for a full device, and to arrive within the timeout over a slow link."""


def broadcast_tree(value: Any, source: int = 0) -> Any:
    """Return the ``value`` of the group's rank ``source``, with its tensors in host memory; a collective.

    Args:
        value: nested containers of tensors and other picklable values; ignored on the other ranks.
        source: a rank of the current group.
    """
    sends = group_rank() == source
    tensors = arrays(value) if sends else {}
    layouts = {keys: (tensor.dtype, tensor.shape, tensor.stride()) for keys, tensor in tensors.items()}
    rest, layouts = first_ranks((replaced(value, dict.fromkeys(tensors)), layouts) if sends else None, source)
    for keys, (dtype, shape, stride) in layouts.items():
        data = tensors[keys].contiguous() if sends else torch.empty(shape, dtype=dtype, device="cpu")
        _broadcast(data, source, sends)
        if not sends:
            strided = torch.empty_like(torch.empty_strided(shape, stride, device="meta"), dtype=dtype, device="cpu")
            tensors[keys] = data if strided.is_contiguous() else strided.copy_(data)
    return replaced(rest, tensors)


def _broadcast(data: Tensor, source: int, sends: bool) -> None:
    for chunk in flat_view(data).view(torch.uint8).split(_CHUNK) if data.numel() else ():
        there = chunk.to(collective_device())
        broadcast_(there, source)
        if not sends and there is not chunk:
            chunk.copy_(there)
