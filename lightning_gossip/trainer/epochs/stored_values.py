"""A script's value as a checkpoint has it: a scalar as it is, and other plain data packed into a tensor of bytes."""

import math
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.host.plain_data import pack, refused_type, unpack
from lightning_gossip.replica.tensors import is_plain

SCALARS = (type(None), bool, int, float, str)

_SEQUENCES = {kind.__name__: kind for kind in (list, tuple, set, frozenset, deque)}
_MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter, defaultdict)}
_FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (int, float, list, set, dict)}
_NUMBERS = {int: torch.int64, float: torch.float64}

_ITEM, _TENSOR = 2**10, 2**15
"""The least bytes for which an item of a container and a tensor count, because each takes time to save."""


def size_of(value: Any, trained: Collection[int], most: float) -> float:
    """Return the bytes of a value, without copying it; infinite above ``most``, or if a copy could not stand in for it.

    Args:
        trained: the addresses of the parameters' storages.
    """
    total = 0.0
    for size in _sizes(value, trained):
        total += size
        if total > most:
            return math.inf
    return total


def _sizes(value: Any, trained: Collection[int]) -> Iterator[float]:
    if _dtype_of(value) is not None:
        yield 8 * len(value)
    elif type(value) in _MAPPINGS.values():
        has_factory = getattr(value, "default_factory", None) in (None, *_FACTORIES.values())
        yield from _sizes(list(value.items()), trained) if has_factory else [math.inf]
    elif type(value) in _SEQUENCES.values():
        yield _ITEM * len(value)
        for item in value:
            yield from _sizes(item, trained)
    elif isinstance(value, Tensor):
        is_trained = value.requires_grad and value.is_leaf
        is_copyable = is_plain(value) and not is_trained and value.untyped_storage().data_ptr() not in trained
        yield max(value.nbytes, _TENSOR) if is_copyable else math.inf
    elif type(value) in SCALARS:
        yield sys.getsizeof(value)
    elif hasattr(value, "__dict__"):  # it may refer to anything
        yield math.inf
    else:
        yield max(getattr(value, "nbytes", None) or sys.getsizeof(value), _TENSOR)


def _dtype_of(value: Any) -> torch.dtype | None:
    """Return the dtype that holds a list of numbers of one type, such as indices; None for any other value."""
    kinds = set(map(type, value)) if type(value) is list else set()
    if len(kinds) != 1:
        return None
    [kind] = kinds
    is_too_large = kind is int and max(map(abs, value)) > torch.iinfo(torch.int64).max
    return None if is_too_large else _NUMBERS.get(kind)


def copied(value: Any, device: torch.device) -> Any:
    """Return a copy of a value of a finite :func:`size_of`. Tensors that were not in host memory go to ``device``."""
    return _decoded(_encoded(value, []), device)


def stored(value: Any) -> Any:
    """Return a value of a finite :func:`size_of` for a checkpoint; ``NotImplemented`` if it is no plain data."""
    if type(value) in SCALARS:
        return value
    others: list[Any] = []
    encoded = _encoded(value, others)
    if others and refused_type(others):
        return NotImplemented
    return torch.frombuffer(pack(encoded), dtype=torch.uint8).clone()


def loaded(value: Any, device: torch.device) -> Any:
    """Undo :func:`stored`. Tensors that were not in host memory go to ``device``."""
    return _decoded(unpack(value.cpu().numpy().data), device) if isinstance(value, Tensor) else value


def _encoded(value: Any, others: list[Any]) -> Any:
    """Return a scalar, or the name of the value's kind, its contents, and an option of that kind.

    Args:
        others: gets the parts of the value that may be no plain data.
    """
    kind = type(value)
    if kind in SCALARS:
        return value
    if dtype := _dtype_of(value):
        return "numbers", torch.tensor(value, dtype=dtype, device="cpu"), None
    if kind in _MAPPINGS.values():
        factory = getattr(value, "default_factory", None)
        return kind.__name__, [_encoded(item, others) for item in value.items()], factory and factory.__name__
    if kind in _SEQUENCES.values():
        return kind.__name__, [_encoded(item, others) for item in value], getattr(value, "maxlen", None)
    is_on_device = isinstance(value, Tensor) and not value.is_cpu
    if isinstance(value, Tensor):
        value = value.detach().to("cpu", copy=True)
    elif kind is np.ndarray:
        value = value.copy()
    if kind is not Tensor:
        others.append(value)
    return "leaf", value, is_on_device


def _decoded(node: Any, device: torch.device) -> Any:
    if type(node) in SCALARS:
        return node
    kind, contents, option = node
    if kind == "numbers":
        return contents.tolist()
    if kind == "leaf":
        return contents.to(device) if option else contents
    items = [_decoded(each, device) for each in contents]
    if kind == "defaultdict":
        return defaultdict(_FACTORIES.get(option), items)
    if kind == "deque":
        return deque(items, option)
    return _MAPPINGS[kind](dict(items)) if kind in _MAPPINGS else _SEQUENCES[kind](items)
