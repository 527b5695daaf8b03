"""First values for shards that have none: those on the meta device, and those of ``init_module(empty_init=True)``.

Lightning resets every layer as soon as one is on the meta device, and draws each shard from its rank's generator,
which gives equal shards after ``seed_everything``. Here one whole layer at a time is reset and then divided.

``empty_init`` does not use the meta device, on which loaded weights would be lost. Its parameters lie in host memory
that is not touched, and thus not occupied, except for a mark that loading overwrites.
"""

import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from lightning_gossip.coordination.collectives import gathered_plain
from lightning_gossip.replica.sharding import along, is_distributed, local

_RANDOM = (nn.init.uniform_, nn.init.normal_, nn.init.kaiming_uniform_)
_MARK = (math.nan, 3.25, math.nan)  # values, because an attribute would not survive `deepcopy`


class EmptyInit(TorchFunctionMode):
    """Marks parameters instead of drawing their values."""

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        tensor = kwargs.get("tensor") if func in _RANDOM else None
        if not isinstance(tensor, nn.Parameter):
            return func(*args, **kwargs)
        places = _places(tensor)
        if not places:
            return func(*args, **kwargs)
        for place in places:
            place.copy_(place.new_tensor(_MARK))
        return tensor


def _places(tensor: Tensor) -> list[Tensor]:
    """Return where marks lie. There are two, because a layer may write a part, such as an embedding's padding."""
    if type(tensor) is not nn.Parameter or tensor.is_meta or not tensor.is_floating_point():
        return []
    if tensor.layout != torch.strided or not tensor.is_contiguous():
        return []
    size = tensor.numel()
    if size < len(_MARK):
        return []
    starts = {0, size - len(_MARK)} if size >= 2 * len(_MARK) else {0}
    return [tensor.detach().view(-1)[start : start + len(_MARK)] for start in starts]


def marked(module: nn.Module) -> set[str]:
    """Return the names of the parameters that :class:`EmptyInit` has left without values; call it before sharding."""
    return {
        _unwrapped(name)
        for name, p in _tensors(module)
        if any(str(tuple(place.tolist())) == str(_MARK) for place in _places(p))
    }


@torch.no_grad()
def initialize(module: nn.Module, empty: set[str], device: torch.device) -> None:
    """Initialize the tensors on the meta device, and those of ``empty`` that are still marked; a collective.

    Args:
        module: the module after ``configure_model``.
        empty: the result of :func:`marked` before it.
    """
    tensors = dict(_tensors(module))
    missing = {name for name, tensor in tensors.items() if tensor.is_meta}
    if empty:
        places = {_unwrapped(name): name for name in tensors}
        own = [places[name] for name in empty & places.keys() if local(tensors[places[name]]).isnan().any()]
        with along(module, "member"):
            missing.update(*gathered_plain(own))
    if not missing:
        return
    first = {id(tensor): name for name, tensor in reversed(tensors.items())}
    tied = {name: first[id(tensor)] for name, tensor in tensors.items() if name in missing}
    del tensors
    module._apply(lambda tensor: torch.empty_like(tensor, device=device) if tensor.is_meta else tensor)
    by_layer: dict[str, list[str]] = {}
    for name, original in tied.items():
        if name == original:
            by_layer.setdefault(_owner(module, name), []).append(name)
        else:
            _put(module, name, attrgetter(original)(module))
    unset = [name for layer, names in by_layer.items() for name in _reset(module, layer, names, device)]
    if unset:
        warnings.warn(
            f"These tensors have no values: {', '.join(unset[:8])}{', …' * (len(unset) > 8)}. Set them in their layer's"
            " `reset_parameters`, or load them before the first step.",
            stacklevel=1,
        )


def _tensors(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield parameters and buffers by their real paths, which wrappers hide from ``named_parameters``."""
    for path, layer in module.named_modules(prefix=prefix, remove_duplicate=False):
        for name, tensor in (*layer._parameters.items(), *layer._buffers.items()):
            if tensor is not None:
                yield f"{path}.{name}".removeprefix("."), tensor


def _unwrapped(name: str) -> str:
    """Return a path without the wrappers of activation checkpointing and ``torch.compile``."""
    return name.replace("_checkpoint_wrapped_module.", "").replace("_orig_mod.", "")


def _put(module: nn.Module, name: str, tensor: Tensor) -> None:
    path, _, key = name.rpartition(".")
    layer = module.get_submodule(path)
    tensors: dict[str, Any] = layer._parameters if key in layer._parameters else layer._buffers
    tensors[key] = tensor


def _reset_of(layer: nn.Module) -> Callable[[], object] | None:
    return getattr(layer, "reset_parameters", None) or getattr(layer, "_reset_parameters", None)  # torch's attention


def _owner(module: nn.Module, name: str) -> str:
    """Return the path of the nearest layer around a tensor that can reset; without any, that of its own layer."""
    path = own = name.rpartition(".")[0]
    while _reset_of(module.get_submodule(path)) is None:
        if not path:
            return own
        path = path.rpartition(".")[0]
    return path


def _reset(module: nn.Module, path: str, names: list[str], device: torch.device) -> list[str]:
    """Set the tensors ``names`` by the reset of the layer at ``path``; return those that it leaves NaN."""
    with _stand_ins(module, path, names, device):
        if reset := _reset_of(module.get_submodule(path)):
            reset()
        drawn = {name: attrgetter(name)(module).detach() for name in names}
    for name, values in drawn.items():
        tensor = attrgetter(name)(module)
        if is_distributed(tensor):
            from torch.distributed.tensor import distribute_tensor  # slow to import

            values = distribute_tensor(values, tensor.device_mesh, tensor.placements).to_local()
        local(tensor).copy_(values)
    return [name for name, values in drawn.items() if values.isnan().any()]


@contextmanager
def _stand_ins(module: nn.Module, path: str, names: list[str], device: torch.device) -> Iterator[None]:
    """Replace a layer's tensors by whole ones: ``names`` on ``device``, the others where writing has no effect."""
    real = dict(_tensors(module.get_submodule(path), path))
    try:
        for name, tensor in real.items():
            fill = math.nan if tensor.is_floating_point() else 0
            whole = torch.full(tensor.shape, fill, dtype=tensor.dtype, device=device if name in names else "meta")
            _put(module, name, nn.Parameter(whole, False) if isinstance(tensor, nn.Parameter) else whole)
        yield
    finally:
        for name, tensor in real.items():
            _put(module, name, tensor)
