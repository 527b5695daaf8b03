"""Decides whether the state that a round touches lives on the replica's GPU, as an optimizer's does, or on the host.

That state is gossip's outer state and anchor, the origins of ``orthogonalize``, and Downpour's base. The GPU computes
with it in both places, so they give the same bits. From the host, it crosses the bus in each round while the GPU idles.
"""

from __future__ import annotations

import threading

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_gossip.exchange.host_memory import needed_bytes
from lightning_gossip.exchange.run import Run
from lightning_gossip.exchange.wrapper import ExchangeWrapper
from lightning_gossip.replica.sharding import whole
from lightning_gossip.replica.snapshots.chunks import HOST
from lightning_gossip.replica.updates import UpdateHook

STEPS = 3
"""Updates before the decision. The second one is the first with both the optimizer's state and activations.

Steps without an update, as a ``GradScaler`` makes them at first, do not count.
"""

_STILL_TO_COME = 4
"""Copies of a parameter that its first update may add: the gradient, two moments, and a temporary one."""


def place_state(run: Run) -> None:
    """Wrap the exchange of a replica on a GPU, if it has such state. A replica on several devices has no one place."""
    replica = run.replica
    if replica.device.type == "cpu" or any(p.device != replica.device for p in replica.parameters().values()):
        return
    if run.exchanges and needed_bytes(run.scheme, replica).movable:
        _Placement.attach(run)


def room_on(device: torch.device, to_come: float) -> float | None:
    """Return the bytes that the state may take: half of those that training leaves, because later steps may need more.

    The peak so far may lack the bytes ``to_come``. What other processes hold counts twice, because they may be ranks
    that make the same decision.

    Returns:
        None if the allocator keeps no statistics, as that of RAPIDS.
    """
    runtime = torch.get_device_module(device)
    free, total = runtime.mem_get_info(device)
    try:
        reserved = runtime.memory_reserved(device)
        peak = runtime.max_memory_reserved(device)
    except RuntimeError:
        return None
    of_others = total - free - reserved
    allowed = min(total - 2 * of_others, total * runtime.get_per_process_memory_fraction(device))
    return max(0.0, float(allowed - peak - to_come) / 2)


class _Placement(ExchangeWrapper):
    """Lies outside the wrappers that hold state. It decides again if unfrozen parameters change the peak memory."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._scheme = run.scheme
        self._steps = 0
        self._frozen: list[Tensor] = []  # while the state is on the GPU
        self._updated: set[int] = set()  # ids of the parameters of the optimizers that have made an update
        self._has_updated = False  # in this step
        self._thread = 0
        self._hook = UpdateHook(self._before_update)
        self._hook.switch(on=True)
        run.closing.callback(self._hook.switch, on=False)

    def begin_step(self) -> None:
        if any(p.requires_grad for p in self._frozen):
            self._steps = 0
            self._frozen = []
            self._hook.switch(on=True)
            self.inner.keep_on(HOST)
        self._thread = threading.get_ident()
        self.inner.begin_step()

    def end_step(self) -> None:
        self.inner.end_step()
        self._steps += self._has_updated
        self._has_updated = False
        if self._hook.is_on and self._steps == STEPS:
            self._hook.switch(on=False)
            self._decide()

    def _before_update(self, optimizer: Optimizer) -> None:
        if self._thread == threading.get_ident():  # other threads may train other replicas
            self._has_updated = True
            self._updated.update(id(p) for group in optimizer.param_groups for p in group["params"])

    def _decide(self) -> None:
        replica = self._replica
        trained = self._exchange.trained.names
        needed = needed_bytes(self._scheme, replica, trained)
        parameters = replica.parameters()
        waiting = [p for name, p in parameters.items() if name in trained and id(whole(p)) not in self._updated]
        to_come = needed.device + _STILL_TO_COME * sum(p.numel() * p.dtype.itemsize for p in waiting)
        room = 0.0 if replica.shares_device else room_on(replica.device, to_come)
        has_room = room is not None and needed.movable <= room
        if has_room:
            self.inner.keep_on(replica.device)
            self._frozen = [p for name, p in parameters.items() if not (p.requires_grad or name in trained)]
        if self._membership.place.rank == self._membership.members[0]:
            where = f"on {replica.device}" if has_room else "in host memory, which slows each exchange"
            if replica.shares_device:
                why = "Ranks share the GPU"
            elif room is None:
                why = "The GPU's allocator reports no memory statistics"
            else:
                why = f"The GPU can spare {room / 1e6:,.0f} MB"
            replica.announce(f"The exchange keeps {needed.movable / 1e6:,.1f} MB of state {where}. {why}.")
