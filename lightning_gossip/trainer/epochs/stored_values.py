"""A script's value as a checkpoint has it: a scalar as it is, and other plain data packed into a tensor of bytes."""

import math
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.host.plain_data import UNREADABLE, pack, unpack
from lightning_gossip.replica.tensors import is_plain

SCALARS = (type(None), bool, int, float, str)

_SEQUENCES = {kind.__name__: kind for kind in (list, tuple, set, frozenset, deque)}
_MAPPINGS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter, defaultdict)}
_FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (int, float, list, set, dict)}


def size_of(value: Any, trained: Collection[int]) -> float:
    """Return the bytes of a value, without copying it; infinite if a copy could not stand in for it.

    Args:
        trained: the addresses of the parameters' storages.
    """
    if type(value) in _MAPPINGS.values():
        has_factory = getattr(value, "default_factory", None) in (None, *_FACTORIES.values())
        return size_of(list(value.items()), trained) if has_factory else math.inf
    if type(value) in _SEQUENCES.values():
        return sum(size_of(each, trained) for each in value)
    if isinstance(value, Tensor):
        is_trained = value.requires_grad and value.is_leaf
        is_copyable = is_plain(value) and not is_trained and value.untyped_storage().data_ptr() not in trained
        return value.nbytes if is_copyable else math.inf
    if hasattr(value, "__dict__"):  # it may refer to anything
        return math.inf
    return getattr(value, "nbytes", None) or sys.getsizeof(value)


def stored(value: Any) -> Any:
    """Return a value of a finite :func:`size_of` for a checkpoint; ``NotImplemented`` if it is no plain data."""
    if type(value) in SCALARS:
        return value
    try:
        packed = pack(_encoded(value))
        unpack(packed)
    except UNREADABLE:
        return NotImplemented
    return torch.frombuffer(packed, dtype=torch.uint8).clone()


def loaded(value: Any, device: torch.device) -> Any:
    """Undo :func:`stored`. Tensors that were not in host memory go to ``device``."""
    return _decoded(unpack(value.cpu().numpy().data), device) if isinstance(value, Tensor) else value


def _encoded(value: Any) -> Any:
    """Return a scalar, or the name of the value's kind, its contents, and an option of that kind."""
    kind = type(value)
    if kind in SCALARS:
        return value
    if kind in _MAPPINGS.values():
        factory = getattr(value, "default_factory", None)
        return kind.__name__, list(map(_encoded, value.items())), factory and factory.__name__
    if kind in _SEQUENCES.values():
        return kind.__name__, list(map(_encoded, value)), getattr(value, "maxlen", None)
    if isinstance(value, Tensor):
        return "tensor", value.detach().to("cpu", copy=True), not value.is_cpu
    return "other", value, None


def _decoded(node: Any, device: torch.device) -> Any:
    if type(node) in SCALARS:
        return node
    kind, contents, option = node
    if kind in ("tensor", "other"):
        return contents.to(device) if option else contents
    items = [_decoded(each, device) for each in contents]
    if kind == "defaultdict":
        return defaultdict(_FACTORIES.get(option), items)
    if kind == "deque":
        return deque(items, option)
    return _MAPPINGS[kind](dict(items)) if kind in _MAPPINGS else _SEQUENCES[kind](items)
