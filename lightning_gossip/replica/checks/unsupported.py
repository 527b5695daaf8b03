"""Raises errors for layers, optimizers and distributed parameters that need all ranks to train one model."""

import gc
import warnings
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from lightning_gossip.replica.sharding import is_distributed, local_parameters, sharded_layers, whole


def refusal(module: nn.Module, optimizers: Iterable[Optimizer], replica_size: int) -> str:
    """Return why a replica of ``replica_size`` ranks cannot train like this, and the remedy; empty if it can."""
    for name, layer in module.named_modules():
        if "rankallocator" in vars(layer):
            return (
                "AdaLoRA prunes ranks by the gradients, which differ between replicas, so their mean misses the budget."
                " Use `LoraConfig`, with `rank_pattern` for ranks that differ by layer."
            )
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


def ddp_wrappers(module: nn.Module) -> list[DistributedDataParallel]:
    """Return the DDP wrappers in this process that have one of the trainable parameters of ``module``."""
    own = {id(p) for p in module.parameters() if p.requires_grad}
    kinds = DistributedDataParallel, *DistributedDataParallel.__subclasses__()
    found = gc.get_referrers(*kinds) if dist.is_initialized() else ()  # an object refers to its class
    wrappers = [each for each in found if type(each) in kinds and hasattr(each, "reducer")]
    return [wrapper for wrapper in wrappers if not own.isdisjoint(map(id, wrapper.parameters()))]


@contextmanager
def warning_of_ddp(module: nn.Module, replica_size: int) -> Iterator[None]:
    """Warn once if a DDP wrapper, which ``module`` cannot see, averages its gradients over several replicas."""

    def check(wrapper: Any, _: Any) -> None:
        if wrapper.require_backward_grad_sync and torch.is_grad_enabled() and not warned:
            warned.append(True)
            warnings.warn(
                "DDP still averages the gradients of this module at every step, so replicas save no time. Do not wrap"
                " it; with accelerate, call `accelerator.prepare_model(model, evaluation_mode=True)`.",
                stacklevel=1,
            )

    warned: list[bool] = []
    with ExitStack() as hooks:
        for wrapper in ddp_wrappers(module):
            if wrapper.process_group.size() > replica_size:
                hooks.enter_context(wrapper.register_forward_pre_hook(check))
        yield


def sharding_refusal(module: Any) -> str:
    """Return why parameters cannot be distributed as they are, and the remedy; empty if they can, or if none is."""
    mesh = getattr(module, "device_mesh", None) if sharded_layers(module) else None
    ranks = None if mesh is None else mesh["member"].mesh.tolist()
    for name, p in local_parameters(module).items():
        tensor = whole(p)
        if is_distributed(tensor):
            if tensor.device_mesh.mesh.tolist() != ranks or not tensor.placements[0].is_shard():
                return (
                    f"The parameter '{name}' is distributed in an unsupported way, such as tensor parallelism. Use"
                    ' Lightning\'s Trainer, and `fully_shard(layer, mesh=self.device_mesh["member"])` in'
                    " `configure_model`."
                )
        elif ranks and p.requires_grad:
            return (
                f"The parameter '{name}' is trained but not sharded, so its gradients are not averaged. Call"
                " `fully_shard` on a module that contains it, too."
            )
    return ""
