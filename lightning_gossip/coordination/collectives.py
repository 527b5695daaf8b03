"""Collectives of the current process group: torch's default one, or another within :func:`over`.

gloo gathers and reduces in a ring, with a round trip for each rank, and the source of its broadcast sends log2(n)
copies. Large groups use its all-to-all instead, which sends to all ranks at once. Neither knows which ranks share a
node, so large tensors take :mod:`.two_levels` within :func:`on_nodes`.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_gossip.coordination.arrivals import as_text, from_text
from lightning_gossip.coordination.scaling import is_large
from lightning_gossip.coordination.traffic import OF_PROCESS, all_reduce_bytes, broadcast_copies
from lightning_gossip.coordination.two_levels import TwoLevels, has_two_levels

GatherBytes = Callable[[bytes], list[bytes]]
"""Does what :func:`gathered_bytes` does."""

_LONGEST_TEXT = 2**22
"""The most characters of a value that is gathered as text."""

_SMALL_TENSOR = 2**16
"""The most bytes that are gathered by an all-to-all, which needs two copies per rank in host memory."""
_SMALLEST_PART = 1024
"""The bytes per rank from which a broadcast is scattered. Smaller parts would consist mostly of headers."""


def gathered[T](value: T) -> list[T]:
    """Return the values of all ranks, which must be picklable; a collective. Prefer :func:`gathered_plain`."""
    return _gathered(value, weights_only=False)


def gathered_plain[T](value: T) -> list[T]:
    """Return the values of all ranks without running code that they name; a collective.

    They may consist of numbers, strings, None, tensors and Python's own containers, but not of named tuples or bytes.
    """
    return _gathered(value, weights_only=True)


def _gathered[T](value: T, weights_only: bool) -> list[T]:
    if avoids_rings():
        texts = gathered_json(as_text(value, _LONGEST_TEXT))
        if None not in texts:
            return list(map(from_text, texts))
    values = [value] * group_size()
    if len(values) > 1:
        dist.all_gather_object(values, value, group=_group.get(), weights_only=weights_only)
    return values


def gathered_bytes(data: bytes) -> list[bytes]:
    """Return the bytes of all ranks, which must have the same length; a collective."""
    mine = torch.frombuffer(bytearray(data), dtype=torch.uint8).to(collective_device())
    return [row.numpy().tobytes() for row in gathered_rows(mine).cpu()]


def gathered_json(value: Any) -> list[Any]:
    """Return the values of all ranks, as JSON carries them; a collective, with fewer waits than :func:`gathered`."""
    text = json.dumps(value).encode()
    if group_size() == 1:
        return [json.loads(text)]
    longest = max(map(int.from_bytes, gathered_bytes(len(text).to_bytes(8))))
    return list(map(json.loads, gathered_bytes(text.ljust(longest))))


def gathered_rows(small: Tensor) -> Tensor:
    """Return a small tensor (1-D) of each rank as a row; a collective."""
    # gloo gathers in a ring, with a round trip for each further rank; sending to all at once takes one
    is_ring = small.is_cpu and group_size() > 2
    return all_to_all(small.repeat(group_size())) if is_ring else start_all_gather(small)()


def gathered_tensors(tensor: Tensor) -> list[Tensor]:
    """Return the tensors of all ranks, of any shapes and dtypes, on the device of this rank's; a collective."""
    layouts = gathered_json([str(tensor.dtype).removeprefix("torch."), tensor.shape, tensor.nbytes])
    longest = max(1, *(nbytes for _, _, nbytes in layouts))
    is_small = longest <= _SMALL_TENSOR
    padded = torch.zeros(longest, dtype=torch.uint8, device=collective_device() if is_small else tensor.device)
    padded[: tensor.nbytes].view(tensor.dtype).view(tensor.shape).copy_(tensor.detach())
    if is_small:
        rows = [row.clone() for row in gathered_rows(padded).to(tensor.device)]
    else:
        rows = [torch.empty_like(padded) for _ in layouts]
        dist.all_gather(rows, padded, group=_group.get())
        _count_with_each_rank(padded.nbytes)
    tensors = [
        row[:nbytes].view(getattr(torch, dtype)).view(shape)
        for row, (dtype, shape, nbytes) in zip(rows, layouts, strict=True)
    ]
    tensors[group_rank()] = tensor  # with its autograd graph
    return tensors


_group: ContextVar[dist.ProcessGroup | None] = ContextVar("group", default=None)


@contextmanager
def over(group: dist.ProcessGroup | None) -> Iterator[None]:
    """Return a context in which the collectives of this module use ``group`` instead of the default group."""
    token = _group.set(group)
    try:
        yield
    finally:
        _group.reset(token)


NodesOfGroups = Mapping[dist.ProcessGroup | None, Sequence[int]]
"""The node of each rank of some groups."""

_nodes: ContextVar[NodesOfGroups | None] = ContextVar("nodes", default=None)


@contextmanager
def on_nodes(nodes: NodesOfGroups) -> Iterator[None]:
    """Return a context in which collectives know these ``nodes``, which must be the same on all ranks of a group."""
    with _nodes.set(nodes):
        yield


def two_levels() -> TwoLevels | None:
    """Return the group's collectives by node; None with one node, with one rank on each, or if they are unknown."""
    group = current_group()
    nodes = (_nodes.get() or {}).get(group, ())
    return TwoLevels(group, nodes) if group is not None and has_two_levels(nodes) else None


def current_group() -> dist.ProcessGroup | None:
    """Return the group that the collectives of this module use; None if there is none."""
    return _group.get() or dist.group.WORLD


def group_size() -> int:
    """Return the number of ranks in the group; 1 without one."""
    if (group := _group.get()) is not None:
        return group.size()
    return dist.get_world_size(group) if dist.is_available() and dist.is_initialized() else 1


def group_rank() -> int:
    """Return this process's rank in the group; 0 without one."""
    if (group := _group.get()) is not None:
        return group.rank()
    return dist.get_rank(group) if group_size() > 1 else 0


def collective_device() -> torch.device:
    """Return the device on which the group's collectives take tensors."""
    group = _group.get() or dist.distributed_c10d._get_default_group()
    devices = group._device_types  # without a named backend, a group may serve only the accelerator
    return torch.device("cpu") if torch.device("cpu") in devices or not devices else devices[0]


def avoids_rings() -> bool:
    """Return whether the group is a large one of gloo."""
    return is_large(group_size()) and collective_device().type == "cpu"


def broadcast_(tensor: Tensor, source: int = 0) -> None:
    """Replace ``tensor`` (contiguous) by that of the group's rank ``source``."""
    may_scatter = tensor.is_cpu and tensor.nbytes >= _SMALLEST_PART * group_size()  # NCCL knows the nodes by itself
    levels = two_levels()
    if may_scatter and levels is not None:
        levels.broadcast_(tensor.view(-1), source)
    elif may_scatter and avoids_rings():
        _scatter_and_gather_(tensor.view(-1), source)
    else:
        dist.broadcast(tensor, group=_group.get(), group_src=source)
        distance = (group_rank() - source) % group_size()
        copies = broadcast_copies(distance, group_size())
        OF_PROCESS.add(copies * tensor.nbytes, tensor.nbytes if distance else 0)


def _scatter_and_gather_(flat: Tensor, source: int) -> None:
    """Broadcast so that every rank sends one copy: each gets a part from ``source``, and passes it to the others."""
    ranks = range(group_size())

    def swap(incoming: Tensor, outgoing: Tensor, incoming_sizes: list[int], outgoing_sizes: list[int]) -> None:
        dist.all_to_all_single(incoming, outgoing, incoming_sizes, outgoing_sizes, group=_group.get())
        kept = outgoing_sizes[group_rank()] * flat.itemsize
        OF_PROCESS.add(outgoing.nbytes - kept, incoming.nbytes - kept)

    parts = [len(part) for part in flat.tensor_split(len(ranks) - 1)]
    parts.insert(source, 0)
    own = flat.new_empty(parts[group_rank()])
    empty = flat.new_empty(0)
    nothing = [0] * len(ranks)
    if group_rank() == source:
        swap(own, flat, nothing, parts)
        swap(empty, own, nothing, nothing)
    else:
        swap(own, empty, [len(own) if rank == source else 0 for rank in ranks], nothing)
        swap(flat, own.repeat(len(ranks) - 1), parts, [0 if rank == source else len(own) for rank in ranks])


def all_reduce_(tensor: Tensor) -> None:
    """Replace ``tensor`` by its sum over ranks."""
    if not (tensor.is_cpu and avoids_rings()):
        dist.all_reduce(tensor, group=_group.get())
        nbytes = all_reduce_bytes(tensor.nbytes, group_size())
        OF_PROCESS.add(nbytes, nbytes)
        return
    total, *parts = all_to_all(torch.cat([tensor.reshape(-1), tensor.new_zeros(-tensor.numel() % group_size())]))
    for part in parts:  # in the order of ranks, which `sum` does not promise
        total += part
    tensor.copy_(start_all_gather(total)().view(-1)[: tensor.numel()].view_as(tensor))


def start_all_gather(tensor: Tensor) -> Callable[[], Tensor]:
    """Start to gather ``tensor`` (1-D); return a function that waits, and returns one row for each rank."""
    rows = tensor.new_empty(group_size(), tensor.numel())
    if tensor.is_cpu and avoids_rings():
        work: Any = dist.all_to_all_single(rows, tensor.repeat(group_size(), 1), group=_group.get(), async_op=True)
    else:
        work = dist.all_gather(list(rows), tensor, group=_group.get(), async_op=True)
    _count_with_each_rank(tensor.nbytes)

    def wait() -> Tensor:
        work.wait()
        return rows

    return wait


def all_to_all(tensor: Tensor) -> Tensor:
    """Send each rank its equal part of ``tensor`` (1-D); return the received parts, one row for each rank."""
    received = torch.empty_like(tensor)
    dist.all_to_all_single(received, tensor, group=_group.get())
    _count_with_each_rank(tensor.nbytes // group_size())
    return received.view(group_size(), -1)


def _count_with_each_rank(nbytes: int) -> None:
    """Count ``nbytes`` to each other rank of the group, and as many from it."""
    total = nbytes * (group_size() - 1)
    OF_PROCESS.add(total, total)


def first_ranks(value: Any, source: int = 0) -> Any:
    """Return the value of the group's first rank, or of ``source``, which must be picklable; a collective."""
    values = [value]
    if group_size() > 1:
        dist.broadcast_object_list(values, group=_group.get(), group_src=source)
    return values[0]
