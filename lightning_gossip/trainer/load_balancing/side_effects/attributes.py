"""Attribute lookup that runs none of the script's properties."""

from __future__ import annotations

import dis
import inspect
from contextlib import suppress
from functools import cached_property
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn
from torchmetrics import Metric

from lightning_gossip.trainer.internals.patches import is_patch, original
from lightning_gossip.trainer.load_balancing.side_effects import libraries
from lightning_gossip.trainer.load_balancing.side_effects.values import (
    Arguments,
    Calls,
    Doubt,
    Existing,
    Method,
    Temporary,
    Unknown,
    Value,
    Values,
    union,
)

OPTIMIZERS = Unknown("optimizers")


def kind_of(value: Value) -> type | None:
    """Return the class of a value, if it is known."""
    if isinstance(value, Existing):
        return type(value.target)
    return value.kind if isinstance(value, Temporary) else None


class Attributes:
    """Looks up attributes for an analysis.

    Attributes:
        in_metric: whether the current code belongs to a metric's ``update`` or ``compute``, which may use its state.
    """

    def __init__(self, analysis: Calls) -> None:
        self._analysis = analysis
        self._heap = analysis.heap
        self._assigned: dict[type, set[str]] = {}
        self.in_metric = False

    def get(self, owners: Values, name: str) -> Values:
        """Return the values of ``owner.name``."""
        return union(self._get(owner, name) for owner in owners)

    def methods(self, owners: Values, name: str) -> Values:
        """Return what ``owner.name(...)`` may call."""
        untyped = {owner for owner in owners if isinstance(owner, Temporary) and owner.kind is None}
        return self.get(owners - untyped, name) | {Method(owner, name) for owner in untyped}

    def is_metric_state(self, owner: Value, name: str) -> bool:
        """Whether a metric uses its own state here; raise :class:`Doubt` if other code does."""
        if not (isinstance(owner, Existing) and isinstance(owner.target, Metric) and name in owner.target._defaults):
            return False
        if not self.in_metric:
            raise Doubt("uses the state of a metric,")
        return True

    def _get(self, owner: Value, name: str) -> Values:
        if owner == OPTIMIZERS and name == "state":  # it has the number of this rank's own steps
            raise Doubt("reads")
        if isinstance(owner, Temporary):
            member = inspect.getattr_static(owner.kind, name, None) if owner.kind else None
            if inspect.isroutine(member) or (isinstance(member, property) and self._analysis.is_own(member.fget)):
                return self.of_class(owner, name)
            return owner.contents | {self._heap.fresh} | (set() if member is None else self._heap.existing(member))
        if not isinstance(owner, Existing):
            return {owner if isinstance(owner, Unknown) else Unknown(name)}
        if self.is_metric_state(owner, name):
            return {self._heap.fresh}
        target = owner.target
        if isinstance(target, ModuleType | type):
            if name == "apply" and isinstance(target, type) and not self._analysis.is_own(getattr(target, name)):
                return {Method(owner, name)}
            return self._heap.existing(getattr(target, name)) if hasattr(target, name) else {Unknown(name)}
        for space in _namespaces(target):
            if name in space:
                found = original(target, name) if is_patch(space[name]) else space[name]
                is_placeholder = found is None and name in self._assigned_later(type(target))
                return {Unknown(name)} if is_placeholder else self._heap.existing(found)
        return self.of_class(owner, name)

    def of_class(self, owner: Value, name: str, after: type | None = None) -> Values:
        """Return an attribute that the class of ``owner`` defines; with ``after``, as ``super()`` finds it."""
        bases = (kind_of(owner) or object).__mro__
        if after is not None:
            bases = bases[bases.index(after) + 1 :]
        base = next((base for base in bases if name in vars(base)), None)
        if base is None:
            return {Unknown(name)}
        member = vars(base)[name]
        heap = self._heap
        if isinstance(member, property | cached_property):
            getter = member.fget if isinstance(member, property) else member.func
            if self._analysis.is_own(getter):
                return self._analysis.call({Existing(getter)}, Arguments([{owner}]), member)
        elif isinstance(member, staticmethod):
            return heap.existing(member.__func__)
        elif isinstance(member, classmethod):
            return {Method(Existing(kind_of(owner)), name, Existing(member.__func__))}
        elif inspect.isroutine(member):
            return {Method(owner, name, Existing(member) if self._analysis.is_own(member) else None)}
        elif not hasattr(member, "__get__"):
            return heap.existing(member)
        if isinstance(owner, Existing):
            if isinstance(owner.target, Tensor | np.ndarray):
                return {owner if name in libraries.VIEWS else heap.fresh}
            if name in libraries.PLAIN_PROPERTIES or isinstance(member, MemberDescriptorType):
                with suppress(AttributeError, RuntimeError):  # an empty slot, or a module without a Trainer
                    return heap.existing(getattr(owner.target, name))
        return {Unknown(name)}

    def _assigned_later(self, kind: type) -> set[str]:
        """Return the attributes that the script's methods of a class set after ``__init__``."""
        if kind not in self._assigned:
            members = [each for base in kind.__mro__ if self._analysis.is_own(base) for each in vars(base).values()]
            methods = [each for each in members if isinstance(each, FunctionType) and each.__name__ != "__init__"]
            instructions = (each for method in methods for each in dis.get_instructions(inspect.unwrap(method)))
            self._assigned[kind] = {each.argval for each in instructions if each.opname == "STORE_ATTR"}
        return self._assigned[kind]


def _namespaces(target: Any) -> list[Any]:
    """Return the dictionaries in which an object keeps its attributes."""
    spaces = [getattr(target, "__dict__", {})]
    if isinstance(target, nn.Module):
        spaces += [target._parameters, target._buffers, target._modules]
    elif isinstance(target, dict) and hasattr(type(target), "__getattr__"):  # such as `hparams`
        spaces.append(target)
    return spaces
