"""Layers and optimizers that need all their ranks to train one model, and so cannot span several replicas."""

from __future__ import annotations

from collections.abc import Iterable

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer


def refusal(module: nn.Module, optimizers: Iterable[Optimizer], replica_size: int) -> str:
    """Return why a replica of ``replica_size`` ranks cannot train like this, and the remedy; empty if it can."""
    for name, layer in module.named_modules():
        if isinstance(layer, nn.SyncBatchNorm) and layer.training and dist.is_initialized():
            group = layer.process_group
            if (dist.get_world_size() if group is None else group.size()) > replica_size:
                return (
                    f"The SyncBatchNorm '{name}' runs a collective of several replicas in every step, whose weights"
                    " differ. Use BatchNorm, or `replica_size` with the process group of one replica."
                )
    own = set(map(id, module.parameters()))
    for optimizer in optimizers:
        # the attributes of ZeroRedundancyOptimizer and of its relatives in other libraries
        spans = hasattr(optimizer, "consolidate_state_dict") and getattr(optimizer, "world_size", 1) > replica_size
        if spans and any(id(p) in own for group in optimizer.param_groups for p in group["params"]):
            return (
                f"{type(optimizer).__name__} needs averaged gradients, so here each parameter would be trained on one"
                " rank's data only. Use the optimizer that it wraps."
            )
    return ""
