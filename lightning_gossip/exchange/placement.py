"""Decides how much of its GPU a replica's exchange takes: for the state that a round touches, and for larger chunks.

That state is the outer state, gossip's anchor, the origins of ``orthogonalize``, Downpour's base, and the buffers in
which payloads arrive. The GPU computes with it wherever it lies, and in any chunks, so the decision changes no bit.
From the host, the state crosses the bus in each round while the GPU idles.
"""

import math
from collections.abc import Callable
from operator import attrgetter

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_gossip.arguments import check_number
from lightning_gossip.exchange.host_memory import needed_bytes
from lightning_gossip.exchange.interface import Exchange, Replica, Scheme
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.replica.sharding import whole
from lightning_gossip.replica.snapshots.chunks import HOST, Growth, chunk_size

STEPS = 3
"""Updates before the decision. The second one is the first with both the optimizer's state and activations.

Steps without an update, as a ``GradScaler`` makes them at first, do not count.
"""

_STILL_TO_COME = 4
"""Copies of a parameter that its first update may add: the gradient, two moments, and a temporary one."""

_CHUNKS_HELD = 16
"""A round needs at most the GPU memory of this many chunks of float32, beside its buffers and its state."""

_MOST_GROWTH = 16
"""The largest factor by which a round's chunks grow. With 64 MB, a kernel takes longer than its launch on any GPU."""

_MB = 1e6


def check_limit(max_gpu_state_mb: float | None) -> None:
    """Raise ``ValueError`` unless the value is None or a number of megabytes."""
    if max_gpu_state_mb is not None:
        check_number("max_gpu_state_mb", max_gpu_state_mb, low=0)


def is_on_one_gpu(replica: Replica) -> bool:
    """Whether a replica has a GPU. One on several devices has no one place."""
    return replica.device.type != "cpu" and all(p.device == replica.device for p in replica.parameters().values())


def room_on(device: torch.device, to_come: float, ranks: int = 1) -> float | None:
    """Return the bytes that an exchange may take: half of those that training leaves, as later steps may need more.

    The peak so far may lack the bytes ``to_come``. Each of the ``ranks`` that are known to share the GPU has an equal
    part of it. What processes hold beyond those ranks' training counts twice, because they may make the same decision.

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
    unknown = max(0, of_others - (ranks - 1) * peak)
    allowed = min((total - 2 * unknown) / ranks, total * runtime.get_per_process_memory_fraction(device))
    return max(0.0, float(allowed - peak - to_come) / 2)


def growth_within(room: float, numel: int, device: torch.device) -> int:
    """Return the factor on the size of chunks with which a round of ``numel`` weights takes at most ``room`` bytes."""
    factor = 1
    while factor < _MOST_GROWTH and factor * chunk_size(device) < numel and _in_chunks(2 * factor, device) <= room:
        factor *= 2
    return factor


def _in_chunks(factor: int, device: torch.device) -> int:
    """Return the most bytes that a round holds in chunks which have grown by ``factor``."""
    return factor * chunk_size(device) * torch.float32.itemsize * _CHUNKS_HELD


class Placement:
    """Decides after :data:`STEPS` updates, and again if unfrozen parameters change the peak memory.

    Args:
        keep_on: moves the state to the memory of a device.

    Attributes:
        growth: the size of this replica's chunks; a context that must last as long as the run.
    """

    def __init__(
        self,
        scheme: Scheme,
        exchange: Exchange,
        replica: Replica,
        membership: Membership,
        keep_on: Callable[[torch.device], None],
    ) -> None:
        self._scheme = scheme
        self._exchange = exchange
        self._replica = replica
        self._membership = membership
        self._keep_on = keep_on
        self.growth = Growth(replica.device)
        self._limit = math.inf if replica.max_gpu_state_mb is None else replica.max_gpu_state_mb * _MB
        self._state_bytes = 0.0  # on the GPU
        self._steps = 0  # with an update
        self._frozen: list[Tensor] = []  # while the state is on the GPU
        self._updated: set[int] = set()  # ids of the parameters of the optimizers that have made an update
        self._has_updated = False  # in this step

    def before_step(self) -> None:
        """Move the state to the host if parameters were unfrozen."""
        if any(map(attrgetter("requires_grad"), self._frozen)):
            self._steps = 0
            self._frozen = []
            self.growth.factor = 1
            self._keep_on(HOST)
            self._state_bytes = 0.0

    def before_update(self, optimizer: Optimizer) -> None:
        """Note an update, until the decision."""
        if self._steps < STEPS:
            self._has_updated = True
            self._updated.update(id(p) for group in optimizer.param_groups for p in group["params"])

    def after_step(self) -> None:
        """Decide if that is due."""
        if self._has_updated:
            self._has_updated = False
            self._steps += 1
            if self._steps == STEPS and self._limit > 0:
                self._decide()

    def explain(self, error: BaseException) -> None:
        """If the GPU has run out of memory, add a note on what the exchange has taken of it, and how to limit that."""
        if not isinstance(error, torch.OutOfMemoryError):
            return
        taken = []
        if self._state_bytes:
            taken.append(f"{_in_mb(self._state_bytes)} for its state")
        if self.growth.factor > 1:
            taken.append(f"up to {_in_mb(_in_chunks(self.growth.factor, self._replica.device))} for larger chunks")
        note = (
            f"On {self._replica.device}, this rank's exchange takes {' and '.join(taken)}, because the first steps"
            " left room. Pass `max_gpu_state_mb=0` to leave that memory to training, which slows each exchange."
        )
        if taken and note not in getattr(error, "__notes__", ()):
            error.add_note(note)

    def _decide(self) -> None:
        replica = self._replica
        trained = self._exchange.trained.names
        needed = needed_bytes(self._scheme, replica, trained)
        parameters = replica.parameters()
        waiting = [p for name, p in parameters.items() if name in trained and id(whole(p)) not in self._updated]
        to_come = needed.device + _STILL_TO_COME * sum(p.numel() * p.dtype.itemsize for p in waiting)
        room = room_on(replica.device, to_come, replica.ranks_on_device)
        allowed = min(room or 0.0, self._limit)
        has_room = room is not None and needed.movable <= allowed
        if has_room:
            numel = sum(p.numel() for name, p in parameters.items() if p.requires_grad or name in trained)
            self.growth.factor = growth_within(allowed - needed.movable, numel, replica.device)
            self._state_bytes = needed.movable  # before the move, which may run out of memory itself
            self._keep_on(replica.device)
            self._frozen = [p for name, p in parameters.items() if not (p.requires_grad or name in trained)]
        if needed.movable and self._membership.place.rank == self._membership.members[0]:
            where = f"on {replica.device}" if has_room else "in host memory, which slows each exchange"
            replica.announce(f"The exchange keeps {_in_mb(needed.movable)} of state {where}. {self._why(room)}.")

    def _why(self, room: float | None) -> str:
        if room is None:
            return "The GPU's allocator reports no memory statistics"
        if self._limit < room:
            return f"`max_gpu_state_mb` is {self._replica.max_gpu_state_mb:g}"
        spare = f"The GPU can spare {room / _MB:,.0f} MB"
        ranks = self._replica.ranks_on_device
        return spare if ranks == 1 else f"{spare} for each of its {ranks} ranks"


def _in_mb(nbytes: float) -> str:
    return f"{nbytes / _MB:,.1f} MB"
