"""Tensors in nested dicts, lists and tuples, by the keys that lead to them."""

import copy
from collections import OrderedDict, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from torch import Tensor

from lightning_gossip.replica.consensus.mean import same
from lightning_gossip.replica.sharding import is_distributed, local, with_shard
from lightning_gossip.replica.snapshots.chunks import alone_in_storage, host_copy
from lightning_gossip.replica.tensors import elements, is_plain

Keys = tuple[str | int, ...]


def leaves(tree: Any, keys: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """Yield the values in ``tree`` that are no ordinary containers, with their keys."""
    if type(tree) not in (dict, OrderedDict, list, tuple):
        yield keys, tree
        return
    for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
        if type(key) in (str, int):
            yield from leaves(value, (*keys, key))


def arrays(tree: Any) -> dict[Keys, Tensor]:
    """Return the tensors in ``tree`` that their dtype, shape, strides and values describe completely."""
    return {
        keys: value
        for keys, value in leaves(tree)
        if type(value) is Tensor and not value.requires_grad and is_plain(value) and 0 not in value.stride()
    }


def at(tree: Any, keys: Keys) -> Any:
    """Return the value at ``keys``."""
    for key in keys:
        tree = tree[key]
    return tree


def replaced(tree: Any, values: Mapping[Keys, Any]) -> Any:
    """Return ``tree`` with other values at some keys. Only the containers on the way to them are copied."""
    if () in values:
        return values[()]
    if not values:
        return tree
    below: dict[str | int, dict[Keys, Any]] = defaultdict(dict)
    for keys, value in values.items():
        below[keys[0]][keys[1:]] = value
    made: Any = list(tree) if isinstance(tree, tuple) else copy.copy(tree)
    for key, inner in below.items():
        made[key] = replaced(made[key], inner)
    return tuple(made) if isinstance(tree, tuple) else made


def place(tensor: Tensor) -> tuple[Any, ...]:
    """Return a value that is equal for tensors that are the same view of the same memory."""
    return tensor.device, tensor.data_ptr(), tensor.shape, tensor.dtype, tensor.stride()


def copied(
    state: Mapping[str, Any],
    changed_storages: Collection[int],
    to_host: bool = True,
    earlier: Iterable[tuple[Tensor, Tensor]] = (),
) -> dict[str, Any]:
    """Return a module's ``state`` with copies of the tensors in ``changed_storages``, by default on the host.

    Shards are copied on their device, where a ``DTensor`` must have them. ``earlier`` has tensors, each with a copy
    on the host that never changes; such a copy is taken if it is still equal.
    """
    copies: dict[tuple[Any, ...], Tensor] = {}
    candidates = defaultdict(list)
    for tensor, on_host in earlier:
        candidates[place(tensor)].append(on_host)

    def copy_of(value: Tensor) -> Tensor:
        own = local(value)
        if elements(own) is None:
            return with_shard(value, own.clone())
        if place(own) not in copies:  # tied weights stay tied, so that a file has them once
            stays = not to_host or is_distributed(value)
            copies[place(own)] = own.clone() if stays else _on_host(own, candidates[place(own)])
        return with_shard(value, copies[place(own)].detach())

    return {name: copy_of(v) if _lies_in(local(v), changed_storages) else v for name, v in state.items()}


def _on_host(tensor: Tensor, candidates: Iterable[Tensor]) -> Tensor:
    if type(tensor) is not Tensor or not tensor.is_contiguous() or tensor.is_quantized:
        return tensor.to("cpu", copy=True)
    for other in candidates:
        if tensor.numel() and (other.shape, other.dtype) == (tensor.shape, tensor.dtype) and same(tensor, other):
            return alone_in_storage(other)
    return host_copy(tensor)


def _lies_in(value: Any, changed_storages: Collection[int]) -> bool:
    if not isinstance(value, Tensor):
        return False
    return elements(value) is None or value.untyped_storage().data_ptr() in changed_storages
