"""Records which attributes ``on_train_epoch_start`` sets. A checkpoint within the epoch has their current values.

An attribute is set if it refers to another object after the hook, or if its tensor was written in place.
"""

import sys
import weakref
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, TypedDict

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map_only, tree_unflatten

from lightning_gossip.host.plain_data import UNREADABLE, pack, unpack
from lightning_gossip.trainer.epochs.script_attributes import DATA, ITERATED, Namespace, namespaces
from lightning_gossip.trainer.internals import epoch_hooks
from lightning_gossip.trainer.internals.names import pl

LARGEST = 64 * 2**20
"""Bytes that the values may add to a checkpoint. The smallest values come first."""

_SCALARS = (type(None), bool, int, float, str)

_Name = tuple[str, str | int]
"""The path of a namespace, and a key in it."""


class SavedResults(TypedDict):
    """The results in a checkpoint.

    Attributes:
        values: the path, the key, whether the hook writes in place, and the value: a scalar, or packed in a tensor.
        lacking: the names of the attributes that are no plain data, or too large.
    """

    values: list[tuple[str, str | int, bool, Any]]
    lacking: list[tuple[str, str | int]]


class HookResults:
    """The record of one rank's ``fit``. It covers all epochs so far, because a hook may set a value only once."""

    def __init__(self, trainer: pl.Trainer) -> None:
        self._trainer = trainer
        self._is_in_place: dict[_Name, bool] = {}  # for each attribute that was set

    def names(self) -> list[str]:
        """Return the names of the attributes that were set."""
        return [f"{path}.{key}" for path, key in self._is_in_place]

    def concern_data(self) -> bool:
        """Whether an attribute of the training data was set."""
        return any(path.startswith(DATA) for path, _ in self._is_in_place)

    # -- recording and saving -----------------------------------------------------------------------------------------

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Return the context in which Lightning calls the hook."""
        before: dict[tuple[str, int], dict[Any, _Mark]] = {}

        def begin() -> None:
            if not before:  # the learning-rate finder calls the hook within the hook
                for path, namespace in namespaces(self._trainer).items():
                    before[path, namespace.owner] = {key: _Mark.of(value) for key, value in namespace.values.items()}

        with ExitStack() as patches:
            if epoch_hooks.has_hook(self._trainer):
                epoch_hooks.before_hooks(self._trainer, patches, begin)
            yield
            after = namespaces(self._trainer) if before else {}  # with the patch, which is an attribute too
        for path, namespace in after.items():
            if (marks := before.get((path, namespace.owner))) is not None:  # else its owner was set
                self._compare(path, namespace.values, marks)

    def _compare(self, path: str, values: Mapping[Any, Any], marks: Mapping[Any, _Mark]) -> None:
        for key, value in values.items():
            if key not in marks or not marks[key].is_of(value):
                self._is_in_place[path, key] = False
            elif marks[key].version != _version_of(value):
                self._is_in_place.setdefault((path, key), True)

    def state_dict(self) -> SavedResults:
        """Return the current values."""
        values = self._current_values()
        sizes = {name: _size_of(value) for name, value in values.items()}
        saved = SavedResults(values=[], lacking=[])
        room: float = LARGEST
        for name in sorted(values, key=sizes.__getitem__):
            stored = _stored(values[name]) if sizes[name] <= room else NotImplemented
            if stored is NotImplemented:
                saved["lacking"].append(name)
            else:
                saved["values"].append((*name, self._is_in_place[name], stored))
                room -= sizes[name]
        return saved

    def _current_values(self) -> dict[_Name, Any]:
        found = namespaces(self._trainer) if self._is_in_place else {}
        present = [(path, key) for path, key in self._is_in_place if path in found and key in found[path].values]
        values = {(path, key): found[path].values[key] for path, key in present}
        for layer, is_training in epoch_hooks.modes_in_training(self._trainer).items():
            if (name := (f"module.{layer}".removesuffix("."), "training")) in values:
                values[name] = is_training
        return values

    # -- resuming -----------------------------------------------------------------------------------------------------

    def restore_data(self, saved: SavedResults) -> None:
        """Assign the values of the training data, before it is iterated."""
        self._assign([entry for entry in saved["values"] if entry[0].startswith(DATA)])

    def restore(self, saved: SavedResults) -> list[str]:
        """Assign the values that no iterator has advanced; return the names of those that the checkpoint lacks."""
        missing = self._assign([entry for entry in saved["values"] if not entry[0].startswith(ITERATED)])
        return [f"{path}.{key}" for path, key in (*saved["lacking"], *missing)]

    @contextmanager
    def keeping_restored(self, saved: SavedResults) -> Iterator[None]:
        """Return a context for a joining rank's hook, which keeps the values that equal its donor's already.

        The script has restored these, and the hook would advance them again.
        """
        found = namespaces(self._trainer)
        self._is_in_place = {(path, key): is_in_place for path, key, is_in_place, _ in saved["values"]}
        restored = [entry for entry in saved["values"] if _has_value(found.get(entry[0]), entry[1], entry[3])]
        yield
        self._assign(restored)

    def _assign(self, entries: list[tuple[str, str | int, bool, Any]]) -> list[_Name]:
        """Return the names whose namespaces do not exist."""
        found = namespaces(self._trainer) if entries else {}
        for path, key, is_in_place, stored in entries:
            if path not in found:
                continue
            self._is_in_place[path, key] = is_in_place
            value = _loaded(stored, self._trainer.strategy.root_device)
            own = found[path].values.get(key)
            if is_in_place and isinstance(own, Tensor) and isinstance(value, Tensor) and own.shape == value.shape:
                own.detach().copy_(value)  # workers may share its memory
            else:
                found[path].assign(key, value)
        return [(path, key) for path, key, *_ in entries if path not in found]


class _Mark(NamedTuple):
    """Recognizes a value. It does not keep a tensor or an object alive, which the hook may replace by a large one."""

    value: Any
    is_weak: bool
    version: int

    @classmethod
    def of(cls, value: Any) -> _Mark:
        is_weak = bool(type(value).__weakrefoffset__)
        return cls(weakref.ref(value) if is_weak else value, is_weak, _version_of(value))

    def is_of(self, value: Any) -> bool:
        if not self.is_weak:
            return self.value is value
        return value is not None and self.value() is value


def _version_of(value: Any) -> int:
    is_counted = isinstance(value, Tensor) and not isinstance(value, nn.Parameter) and not value.is_inference()
    return value._version if is_counted else 0


def _size_of(value: Any) -> float:
    """Return the bytes of a value, without copying it; infinite if it has an object that may refer to anything."""
    size = 0
    for leaf in tree_leaves(value):
        if isinstance(leaf, Tensor) and not isinstance(leaf, nn.Parameter):  # a copy of that would not be trained
            size += leaf.numel() * leaf.itemsize
        elif hasattr(leaf, "__dict__"):
            return float("inf")
        else:
            size += getattr(leaf, "nbytes", None) or sys.getsizeof(leaf)
    return size


def _stored(value: Any) -> Any:
    """Return a value as a checkpoint has it; ``NotImplemented`` if it is no plain data."""
    if type(value) in _SCALARS:
        return value
    is_on_device = [isinstance(leaf, Tensor) and not leaf.is_cpu for leaf in tree_leaves(value)]
    on_host = tree_map_only(Tensor, lambda tensor: tensor.detach().to("cpu", copy=True), value)
    try:
        packed = pack((on_host, is_on_device))
        unpack(packed)
    except UNREADABLE:
        return NotImplemented
    return torch.frombuffer(packed, dtype=torch.uint8).clone()


def _loaded(stored: Any, device: torch.device) -> Any:
    if not isinstance(stored, Tensor):
        return stored
    on_host, is_on_device = unpack(stored.cpu().numpy().data)
    leaves, structure = tree_flatten(on_host)
    placed = [leaf.to(device) if moves else leaf for leaf, moves in zip(leaves, is_on_device, strict=True)]
    return tree_unflatten(placed, structure)


def _has_value(namespace: Namespace | None, key: str | int, stored: Any) -> bool:
    if namespace is None or key not in namespace.values or _size_of(namespace.values[key]) > LARGEST:
        return False
    own = _stored(namespace.values[key])
    if isinstance(own, Tensor) and isinstance(stored, Tensor):
        return torch.equal(own, stored.cpu())
    return type(own) is type(stored) and bool(own == stored)
