"""Follows torch's operations in all threads: kernels, copies across the bus, and waits of the host."""

import threading
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch.distributed import ProcessGroupGloo
from torch.utils._python_dispatch import TorchDispatchMode, is_traceable_wrapper_subclass_type

from benchmarks.shared.mock_gpu.memory import is_locked, launch, pinned, transfer, used_by_host
from benchmarks.shared.mock_gpu.streams import NAME, count, current_stream, lock, report, where

aten = torch.ops.aten

handlers: dict[str, Callable[..., Any]] = {}
"""Functions that run the operations of a namespace, such as ``c10d``."""

_NO_KERNEL = {aten.empty, aten.empty_like, aten.empty_strided, aten.new_empty, aten.new_empty_strided}
_NO_DATA = {aten.set_, aten.is_set_to, aten._unsafe_view, aten._has_compatible_shallow_copy_type}


def is_there(value: Any) -> bool:
    """Whether ``value`` is a tensor of the mock GPU."""
    return isinstance(value, Tensor) and value.device.type == NAME


class Tracer(TorchDispatchMode):
    """The context in which one thread's operations are followed."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # its import takes seconds

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, kind = dict(kwargs or {}), func.overloadpacket
        if FakeTensor in types or torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE):
            return func(*args, **kwargs)
        if any(map(is_traceable_wrapper_subclass_type, types)):
            return NotImplemented  # it comes back with its local tensors
        if func.namespace in handlers:
            return handlers[func.namespace](func, args, kwargs)
        if kind is aten.lift_fresh and is_there(args[0]):  # `torch.tensor` has made a blocking copy
            current_stream().synchronize()
        if kind is aten.is_pinned:
            return is_locked(args[0].untyped_storage().data_ptr())
        if func.is_view or kind in _NO_DATA:
            return func(*args, **kwargs)
        if kwargs.pop("pin_memory", False):
            return pinned(func(*args, **kwargs))
        if kind.__name__.startswith("_foreach_") and kind.__name__.endswith("_"):
            torch.autograd.graph.increment_version(args[0])  # CUDA's kernels do this themselves
        if kind is aten._foreach_copy_ and len({each.dtype for each in args[0] if is_there(each)}) > 1:
            # https://github.com/pytorch/pytorch/pull/173531
            report(f"targets of several dtypes at {where()}: CUDA needs a kernel for each tensor")
        if (copied := self._copy(func, args, kwargs)) is not NotImplemented:
            return copied
        names, changed = _arguments(func)
        named = dict(zip(names, args, strict=False)) | kwargs
        writes = _tensors([named.get(name) for name in changed])
        reads = [] if kind in _NO_KERNEL else _tensors([v for name, v in named.items() if name not in changed])
        used_by_host(reads, False)
        used_by_host(writes, True)
        result = func(*args, **kwargs)
        count("bytes on the host", sum(tensor.nbytes for tensor in reads if tensor.is_cpu))
        if not changed:  # the allocating stream may still use new memory
            writes += _tensors(result if isinstance(result, tuple) else [result])
        if any(map(is_there, reads + writes)):
            if named.get("generator") is not None:  # the mock GPU has none of its own
                raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
            launch(list(filter(is_there, reads)), list(filter(is_there, writes)))
            count("kernels", kind not in _NO_KERNEL and kind is not aten._local_scalar_dense)
            by_mask = kind is not aten.index or any(t.dtype == torch.bool for t in reads[1:])
            by_values = torch.Tag.dynamic_output_shape in func.tags and by_mask
            if by_values or torch.Tag.data_dependent_output in func.tags:
                current_stream().synchronize()
        return result

    def _copy(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Run a copy that crosses the bus, or return ``NotImplemented``."""
        kind = func.overloadpacket
        non_blocking = kwargs.get("non_blocking", len(args) > 2 and args[2] is True)
        if kind is aten._to_copy and _cross(args[0].device, kwargs.get("device") or args[0].device):
            options = {name: value for name, value in kwargs.items() if name != "non_blocking"}
            target = torch.empty_like(args[0], **options)
            transfer(pinned(target) if non_blocking and target.is_cpu else target, args[0], non_blocking)
            return target
        if kind is aten.copy_ and _cross(args[0].device, args[1].device):
            transfer(args[0], args[1], non_blocking)
            return args[0]
        if kind is aten._foreach_copy_ and _cross(args[0][0].device, args[1][0].device):  # one copy for each tensor
            for target, source in zip(args[0], args[1], strict=True):
                transfer(target, source, non_blocking)
            return None
        return NotImplemented


def _cross(one: torch.device, other: torch.device) -> bool:
    return {one.type, other.type} == {"cpu", NAME}


@cache
def _arguments(func: Any) -> tuple[list[str], list[str]]:
    """Return the names of an operation's arguments, and of those that it changes."""
    arguments = func._schema.arguments
    return [each.name for each in arguments], [a.name for a in arguments if a.alias_info and a.alias_info.is_write]


def _tensors(values: Iterable[Any]) -> list[Tensor]:
    flat = (each for value in values for each in (value if isinstance(value, list | tuple) else (value,)))
    return [value for value in flat if isinstance(value, Tensor) and value.layout is torch.strided]


def _checked(function: Callable[..., Any], writes: bool) -> Callable[..., Any]:
    def checked(group: Any, tensors: list[Tensor], *others: Any) -> Any:
        used_by_host(tensors, writes)
        return function(group, tensors, *others)

    return checked


def serialize_lookups() -> None:
    """Let only one thread at a time create the objects in ``torch.ops``.

    torch creates the object of an operation on first use, and its dispatcher keeps a pointer but no reference. If two
    threads create it at once, one object replaces the other, and the dispatcher then passes freed memory to a tracer.
    """

    def serialized(create: Callable[[Any, str], Any]) -> Callable[[Any, str], Any]:
        def look_up(owner: Any, name: str) -> Any:
            with lock:
                return vars(owner)[name] if name in vars(owner) else create(owner, name)

        return look_up

    for level in (torch.ops, aten, aten.add):
        type(level).__getattr__ = serialized(type(level).__getattr__)


def only_collectives() -> AbstractContextManager[None]:
    """Follow only the collectives that would not work otherwise; in the place of :func:`install`."""

    def traced(collective: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with Tracer():
            return collective(*args, **kwargs)

    for name in ("broadcast", "all_reduce", "all_gather", "all_to_all_single", "barrier"):
        setattr(dist, name, partial(traced, getattr(dist, name)))
    return nullcontext()


def install() -> Tracer:
    """Follow threads that start from now on, and what links send and receive; return the context for this thread."""
    for name in ("send", "recv"):
        setattr(ProcessGroupGloo, name, _checked(getattr(ProcessGroupGloo, name), writes=name == "recv"))
    begin = threading.Thread._bootstrap_inner

    def traced(thread: threading.Thread) -> None:
        with Tracer():
            begin(thread)

    threading.Thread._bootstrap_inner = traced
    return Tracer()
