"""Lightning's DDP with torch's communication hooks, the usual first choice for slow links."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any, override

import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

ONE_BUCKET = 1024
"""Size of a bucket in MB, so large that all gradients are in one."""


class HookedDDP(DDPStrategy):
    """DDP over gloo with a communication hook, also on the CPU, where Lightning 2.6 does not register hooks.

    Args:
        make_state: returns the hook's state; called when there are process groups.
        hook: one of torch's ``ddp_comm_hooks``.
        timeout: the time limit of collectives.
        ddp: further arguments of ``DDPStrategy``.
    """

    def __init__(self, make_state: Callable[[], Any], hook: Callable[..., Any], timeout: timedelta, **ddp: Any) -> None:
        super().__init__(ddp_comm_hook=hook, process_group_backend="gloo", timeout=timeout, **ddp)
        self._make_state = make_state

    @override
    def _register_ddp_hooks(self) -> None:
        if not isinstance(self.model, DistributedDataParallel) or self._ddp_comm_hook is None:
            raise RuntimeError("a hook is registered within `fit`, with a module that DDP wraps")
        self._ddp_comm_state = self._make_state()
        self.model.register_comm_hook(self._ddp_comm_state, self._ddp_comm_hook)


def power_sgd(rank: int, start: int, timeout: timedelta) -> HookedDDP:
    """Return DDP with PowerSGD (Vogels et al. 2019, arXiv:1905.13727), error feedback and warm start.

    Args:
        rank: the rank of the matrices that are sent.
        start: step from which gradients are compressed, at least 2; torch counts from 0.
        timeout: the time limit of collectives.
    """

    def state() -> PowerSGDState:
        return PowerSGDState(dist.group.WORLD, matrix_approximation_rank=rank, start_powerSGD_iter=start)

    # the hook starts collectives in callbacks of others: with two buckets, their order in gloo can differ between ranks
    return HookedDDP(state, powerSGD_hook, timeout, bucket_cap_mb=ONE_BUCKET)


def post_local_sgd(period: int, start: int, timeout: timedelta) -> HookedDDP:
    """Return post-local SGD (Lin et al. 2018, arXiv:1808.07217): DDP at first, then periodic means of parameters.

    Args:
        period: steps from one mean to the next.
        start: steps with an all-reduce of gradients; the mean after step ``start + 1`` is the first.
        timeout: the time limit of collectives.
    """

    def state() -> PostLocalSGDState:
        return PostLocalSGDState(None, None, start, post_local_gradient_allreduce=False)

    return HookedDDP(state, post_localSGD_hook, timeout, model_averaging_period=period)
