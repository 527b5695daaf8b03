"""The collectives of the mock GPU: gloo's, and NCCL's rules on top of gloo, as its documentation gives them.

* NCCL is the default for the device. A group with no other backend refuses tensors of the CPU.
* Sends and receives run on a stream of their own. Nothing tells a rank that its partner has left or ended.
* Destroying a group waits for all its ranks, unless it was aborted.
* A group inherits the ``device_id`` of the default group. The barrier of a group with a device uses NCCL.
* A group connects at once unless its options have ``lazy_init``. Without a ``device_id`` it takes the GPU whose index
  is ``LOCAL_RANK``, which is reported.

A wait of more than :data:`WATCHDOG` seconds is reported as a hang. Collectives block the host, which NCCL's do not.
"""

import threading
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torch.distributed import distributed_c10d as c10d
from torch.utils._pytree import tree_leaves, tree_map_only

from benchmarks.shared.mock_gpu import memory, streams, tracer
from benchmarks.shared.mock_gpu.streams import NAME

WATCHDOG = 20.0
"""Seconds that stand for NCCL's ten minutes."""

used: set[tuple[int, ...]] = set()
"""The ranks of the groups that this process has connected over NCCL. Each takes GPU memory, and a GPU for each rank."""

_NO_BACKEND = "No backend type associated with device type cpu"
_streams: dict[str, streams.Stream] = {}  # by the name of a group that has NCCL and is not aborted
_without_gloo: set[str] = set()
_bound: set[str] = set()  # the groups that have NCCL and a device


def _bind(name: str, ranks: list[int], has_device: bool, options: Any) -> None:
    """Give a new group of NCCL its device, and connect it if torch would."""
    inherits_device = dist.is_initialized() and dist.group.WORLD.group_name in _bound
    if not (has_device or inherits_device):
        streams.report(f"wrong GPU: LOCAL_RANK selects it for a group without `device_id` at {streams.where()}")
    _bound.add(name)
    if options is None or not options.lazy_init:
        used.add(tuple(ranks))


def _host_view(tensor: Tensor) -> Tensor:
    with torch._C._DisableTorchDispatch():
        return torch.ops.mock_gpu.on_host(tensor.detach())


def _collective(func: Any, args: Any, kwargs: Any) -> Any:
    """Run an operation of ``c10d`` or ``_c10d_functional`` on the host's views of its tensors."""
    leaves = tree_leaves((args, kwargs))
    tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor)]
    if func.overloadpacket.__name__ == "wait_tensor":
        return args[0]
    if func.overloadpacket.__name__ == "_wrap_tensor_autograd":
        return func(*args, **kwargs)
    if any(_name(leaf) in _without_gloo for leaf in leaves) and any(tensor.is_cpu for tensor in tensors):
        raise RuntimeError(_NO_BACKEND)
    memory.used_by_host(tensors, writes=False)
    if own := list(filter(tracer.is_there, tensors)):
        for name in _streams.keys() & map(_name, leaves):
            streams.counts["all"]["NCCL calls"] += 1
            used.add(tuple(dist.get_process_group_ranks(c10d._resolve_process_group(name))))
        memory.launch([], own)
        streams.current_stream().synchronize()
    views = {id(tensor): _host_view(tensor) for tensor in tensors}
    originals = {id(views[id(tensor)]): tensor for tensor in tensors}
    result = func(*tree_map_only(Tensor, lambda tensor: views[id(tensor)], args), **kwargs)
    if func.namespace == "_c10d_functional":
        result = tree_map_only(Tensor, torch.ops._c10d_functional.wait_tensor, result)
    for leaf in tree_leaves(result) if own else ():
        if isinstance(leaf, torch.ScriptObject):
            dist.Work.unbox(leaf).wait()
    return tree_map_only(Tensor, lambda t: originals[id(t)] if id(t) in originals else t.to(tensors[0].device), result)


def _name(value: Any) -> str | None:
    if isinstance(value, torch.ScriptObject) and value._type().name() == "ProcessGroup":
        value = dist.ProcessGroup.unbox(value)
    return value if isinstance(value, str) else getattr(value, "group_name", None)


class _Work:
    """Completes when gloo's ``works`` have. If gloo has noticed that a partner is gone, it never does."""

    def __init__(self, start: Any, what: str, done: streams.Event) -> None:
        self._ended, self._what, self._done = threading.Event(), what, done
        with suppress(RuntimeError):
            threading.Thread(target=self._follow, args=(start(),), daemon=True).start()

    def _follow(self, works: list[Any]) -> None:
        with suppress(RuntimeError):
            for work in works:
                work.wait()
            self._ended.set()

    def is_completed(self) -> bool:
        return self._ended.is_set() and self._done.query()

    def wait(self) -> None:
        if not self._ended.wait(WATCHDOG):
            streams.report(f"hang: rank {dist.get_rank()} waits in NCCL for {self._what}, at {streams.where()}")
            raise RuntimeError("NCCL's watchdog has caught a timeout")
        self._done.wait()


def _gloo(group: dist.ProcessGroup) -> Any:
    return group._get_backend(torch.device("cpu"))


def _batch_isend_irecv(operations: list[dist.P2POp]) -> list[_Work]:
    group, stream = operations[0].group, _streams[operations[0].group.group_name]
    sends = [each for each in operations if each.op is dist.isend]
    receives = [each for each in operations if each.op is dist.irecv]
    if any(each.tensor.is_cpu for each in operations):
        raise RuntimeError(_NO_BACKEND)
    streams.counts["all"]["NCCL calls"] += 1
    stream.wait_stream(streams.current_stream())
    memory.launch([each.tensor for each in sends], [each.tensor for each in receives], stream)

    def start() -> list[Any]:
        calls = [(_gloo(group).recv, each) for each in receives] + [(_gloo(group).send, each) for each in sends]
        return [call([_host_view(each.tensor)], each.group_peer, 0) for call, each in calls]

    return [_Work(start, f"a transfer with ranks {sorted({each.peer for each in operations})}", stream.record_event())]


def install() -> None:
    """Let ``torch.distributed`` serve the device."""
    dist.ProcessGroupNCCL = SimpleNamespace(Options=lambda: SimpleNamespace(lazy_init=False))
    tracer.handlers.update(c10d=_collective, _c10d_functional=_collective)
    dist.Backend.backend_capability["gloo"].append(NAME)  # gloo takes tensors of a GPU, too
    dist.Backend.default_device_backend_map[NAME] = "nccl"
    create, destroy, reduce = c10d._new_process_group_helper, dist.destroy_process_group, dist.all_reduce
    devices = dist.ProcessGroup._device_types

    def new_group(size: int, rank: int, ranks: list[int], backend: str, *args: Any, **kwargs: Any) -> Any:
        if "nccl" in backend and not dist.is_nccl_available():
            raise RuntimeError("Distributed package doesn't have NCCL built in")
        for_gloo = {"device_id": None, "backend_options": None}
        group, store = create(size, rank, ranks, dist.Backend("gloo"), *args, **kwargs | for_gloo)
        if "nccl" in backend and store is not None:
            has_device = kwargs.get("device_id") is not None
            _bind(group.group_name, ranks or list(range(size)), has_device, kwargs.get("backend_options"))
            _streams[group.group_name] = streams.Stream()
            _without_gloo.update([group.group_name] if backend == "nccl" else [])
            c10d._world.pg_map[group] = backend, store
            c10d._world.pg_backend_config[group] = f"{NAME}:nccl" if backend == "nccl" else backend
        return group, store

    def destroy_group(group: dist.ProcessGroup | None = None) -> None:
        if _streams.pop((chosen := group or dist.group.WORLD).group_name, None):
            _Work(lambda: [_gloo(chosen).barrier()], "the others to destroy a group", streams.Event()).wait()
        _without_gloo.discard(chosen.group_name)
        _bound.discard(chosen.group_name)
        destroy(group)

    def abort(group: dist.ProcessGroup) -> None:
        _streams.pop(group.group_name, None)

    def abort_all() -> None:
        _streams.clear()
        destroy_group()

    def barrier(group: dist.ProcessGroup | None = None, **_: Any) -> None:
        is_nccl = (group or dist.group.WORLD).group_name in _without_gloo | _bound
        reduce(torch.zeros(1, device=streams.device() if is_nccl else "cpu"), group=group)

    def all_reduce(tensor: Tensor, op: Any = dist.ReduceOp.SUM, group: Any = None, async_op: bool = False) -> Any:
        if op != dist.ReduceOp.AVG:
            return reduce(tensor, op, group, async_op)
        reduce(tensor, group=group)  # gloo has no mean of integers
        tensor.div_(dist.get_world_size(group), rounding_mode=None if tensor.is_floating_point() else "floor")
        return None

    vars(c10d).update(_new_process_group_helper=new_group, destroy_process_group=destroy_group)
    c10d._abort_process_group = abort_all
    dist.is_nccl_available = lambda: True
    vars(dist).update(destroy_process_group=destroy_group, barrier=barrier, all_reduce=all_reduce)
    dist.batch_isend_irecv = _batch_isend_irecv
    dist.ProcessGroup.abort = abort
    dist.ProcessGroup._device_types = property(
        lambda group: [torch.device(NAME)] if group.group_name in _without_gloo else devices.__get__(group)
    )
    DDPStrategy.determine_ddp_device_ids = lambda strategy: None  # with them, Lightning asks the driver for a stream
