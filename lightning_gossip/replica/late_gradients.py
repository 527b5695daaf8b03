"""Averages the gradients that DDP misses among the ranks of a replica (``replica_size``).

DDP averages only those of the parameters that were trainable when it wrapped the module. Others, which the script
unfreezes or adds later, would drift apart. Their gradients are averaged at the end of each backward pass that DDP
synchronizes, so accumulation, clipping and a ``GradScaler`` treat them like the rest.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd import Variable
from torch.autograd.graph import register_multi_grad_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parallel.distributed import _find_tensors
from torch.nn.parameter import is_lazy
from torch.utils.hooks import RemovableHandle

from lightning_gossip.replica.checks.unsupported import ddp_wrappers
from lightning_gossip.replica.listing import ModuleParameters

_NONE, _DENSE, _SPARSE = range(3)
"""The kinds of gradients."""

_followed: WeakSet[DistributedDataParallel] = WeakSet()
"""The wrappers that have the hook of :func:`follow_forward`."""


def trainable(module: nn.Module) -> set[Tensor]:
    """Return the parameters that DDP would average if it wrapped ``module`` now."""
    return {p for p in module.parameters() if p.requires_grad}


def follow_forward(wrapper: DistributedDataParallel, known: Collection[Tensor] | None = None) -> RemovableHandle:
    """Average the :class:`LateGradients` in the backward passes from the wrapper's results."""
    late = LateGradients(wrapper, known)
    _followed.add(wrapper)
    return wrapper.register_forward_hook(torch.compiler.disable(lambda own, _, out: late.before_backward(own, out)))


def follow_wrappers(module: nn.Module, known: set[Tensor], replica_size: int, closing: ExitStack) -> None:
    """Follow the script's own wrappers of ``module``, which it has made before or after ``known`` were trainable."""
    for wrapper in ddp_wrappers(module):
        if wrapper not in _followed and wrapper.process_group.size() <= replica_size:
            closing.enter_context(follow_forward(wrapper, known & trainable(wrapper.module)))
            closing.callback(_followed.discard, wrapper)


class LateGradients:
    """The parameters within a DDP wrapper that it does not know. All its ranks must unfreeze them in the same step.

    Args:
        known: the parameters that the wrapper averages; by default, those that are trainable now.
    """

    def __init__(self, wrapper: DistributedDataParallel, known: Collection[Tensor] | None = None) -> None:
        self._group = wrapper.process_group
        self._known = trainable(wrapper.module) if known is None else known
        self._parameters = ModuleParameters(wrapper.module)
        self._listed: Mapping[str, Tensor] = {}
        self._late: list[Tensor] = []  # they stay if they are frozen again, because a gradient may be left
        self._equal: set[Tensor] = set()  # those that have got the first rank's values
        self._on_parameters: RemovableHandle | None = None
        self._queued_in = -1  # the id of a backward pass

    def before_backward(self, wrapper: DistributedDataParallel, output: Any) -> None:
        """Let the backward pass from ``output`` end with the averaging, unless it is within ``no_sync``."""
        if not torch.is_grad_enabled():
            return
        if (parameters := self._parameters()) is not self._listed:
            self._listed, before = parameters, set(self._late)
            unknown = [p for p in parameters.values() if p not in self._known and not is_lazy(p)]
            self._late = [p for p in unknown if p.requires_grad or p in before]
        if self._on_parameters is not None:
            self._on_parameters.remove()
        if not (self._late and wrapper.require_backward_grad_sync):
            return
        if results := [tensor for tensor in _find_tensors(output) if tensor.grad_fn is not None]:
            self._hook(results)
        else:  # not always: a parameter's hook may run within a nested backward pass, which ends too early
            self._on_parameters = self._hook([p for p in parameters.values() if not is_lazy(p)])

    def _hook(self, tensors: Sequence[Tensor]) -> RemovableHandle:
        return register_multi_grad_hook(tensors, self._queue, mode="any")

    def _queue(self, _: Tensor) -> None:
        """Let this backward pass end with one averaging, however many forward passes it covers on this rank."""
        if (backward := torch._C._current_graph_task_id()) != self._queued_in:
            self._queued_in = backward
            queue = Variable._execution_engine.queue_callback
            # after DDP's own callback, which is queued later: until then, it may be reducing a gradient in place
            queue(lambda: queue(self._average))

    @torch.no_grad()
    def _average(self) -> None:
        """Average the gradients that any rank has; a collective of the wrapper's ranks."""
        group, late = self._group, self._late
        for p in late:
            if p not in self._equal:  # each rank has initialized an added one by itself
                dist.broadcast(p.data, group=group, group_src=0)
                self._equal.add(p)
        own = [_NONE if p.grad is None else _SPARSE if p.grad.is_sparse else _DENSE for p in late]
        kinds = torch.tensor(own, dtype=torch.int32, device=late[0].device)
        dist.all_reduce(kinds, dist.ReduceOp.MAX, group)
        sums = []
        for p, kind in zip(late, kinds.tolist(), strict=True):
            if kind != _NONE:
                if p.grad is None:
                    p.grad = torch.zeros_like(p) if kind == _DENSE else torch.zeros_like(p).to_sparse(1)
                sums.append(dist.all_reduce(p.grad.div_(group.size()), group=group, async_op=True))
        for each in sums:
            each.wait()
