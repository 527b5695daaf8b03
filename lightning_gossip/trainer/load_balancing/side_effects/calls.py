"""Follows the calls of a training step: into the script's own code, and by their known effects for libraries."""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from types import FunctionType, MethodType
from typing import Any

import numpy as np
from torch import nn
from torchmetrics import Metric

from lightning_gossip.trainer.load_balancing.side_effects import libraries
from lightning_gossip.trainer.load_balancing.side_effects.attributes import Attributes, kind_of
from lightning_gossip.trainer.load_balancing.side_effects.library_calls import LibraryCalls
from lightning_gossip.trainer.load_balancing.side_effects.source import Sources, positional_names
from lightning_gossip.trainer.load_balancing.side_effects.syntax import Walk
from lightning_gossip.trainer.load_balancing.side_effects.values import (
    UNRESOLVED,
    Arguments,
    Doubt,
    Existing,
    Function,
    Heap,
    Method,
    Scope,
    Temporary,
    Unknown,
    Value,
    Values,
    union,
)

_NO_OPERATORS = {
    f"__{name}__"
    for name in """
        init post_init new init_subclass call del repr setattr delattr setitem delitem getstate setstate reduce copy
        deepcopy getnewargs replace annotate annotate_func
    """.split()
}
"""Special methods that using an object in an expression does not call."""


class Analysis:
    """The analysis of one training step.

    Args:
        is_own_module: whether the module with a name belongs to the script, so that its code is read.

    Attributes:
        appended: existing containers to which the step appends, each with the reason to give if it is also ``read``.
    """

    def __init__(self, is_own_module: Callable[[str], bool]) -> None:
        self._is_own_module = is_own_module
        self.heap = Heap()
        self.attributes = Attributes(self)
        self.appended: dict[Value, str] = {}
        self.read: Values = set()
        self._libraries = LibraryCalls(self, self.attributes)
        self._sources = Sources()
        self._scopes: dict[FunctionType, Scope] = {}
        self._returned: dict[Function, Values] = defaultdict(set)
        self._visited: set[Hashable] = set()  # in the current pass

    def doubt(self, module: nn.Module, hooks: Iterable[Any]) -> str:
        """Return why the module's ``training_step``, or one of the ``hooks``, may keep state; empty if neither does."""
        fresh = self.heap.fresh
        own_hooks = self.heap.existing(*filter(self.is_own, hooks))
        self.heap.has_grown = True
        try:
            while self.heap.has_grown:
                self.heap.has_grown = False
                self._visited.clear()
                self.call(self.attributes.get({Existing(module)}, "training_step"), Arguments(starred={fresh}), "step")
                self.call(own_hooks, Arguments(starred={Unknown("argument of a hook")}), "hooks")
        except Doubt as doubt:
            return doubt.reason or "the source of `training_step` or of a hook cannot be analyzed"
        return next((reason for value, reason in self.appended.items() if value in self.read), "")

    def is_own(self, thing: Any) -> bool:
        """Whether the script defines a function, a class or the class of an object, also behind a library's wrapper."""
        if isinstance(thing, partial | MethodType):
            return self.is_own(thing.func if isinstance(thing, partial) else thing.__func__)
        if isinstance(thing, FunctionType) and self._is_own_module(thing.__globals__.get("__name__", "")):
            return True
        if inspect.isroutine(thing) and hasattr(thing, "__wrapped__"):
            return self.is_own(thing.__wrapped__)
        return self._is_own_module(libraries.module_of(thing))

    def call(self, callees: Values, arguments: Arguments, place: Hashable) -> Values:
        """Return what the ``callees`` may return; ``place`` identifies the objects that the call creates."""
        return union(self._call(callee, arguments, place) for callee in callees)

    def call_operators(self, values: Values) -> None:
        """Follow the special methods of the script's objects: any use of an object may call them."""
        for value in values:
            kind = kind_of(value)
            if kind is not None and self.is_first_visit(("operators", value)):
                for base in filter(self.is_own, kind.__mro__):
                    for name, member in vars(base).items():
                        if (
                            name.startswith("__")
                            and name not in _NO_OPERATORS
                            and _is_written(member)
                            and self.is_own(member)
                        ):
                            self.call_object(member, Arguments([{value}], starred={self.heap.fresh}), member)

    def is_first_visit(self, key: Hashable) -> bool:
        """Whether the current pass comes to ``key`` for the first time."""
        is_first = key not in self._visited
        self._visited.add(key)
        return is_first

    def _call(self, callee: Value, arguments: Arguments, place: Hashable) -> Values:
        match callee:
            case Function():
                return self._enter(callee, arguments)
            case Method(receiver, name, function):
                is_metric = issubclass(kind_of(receiver) or object, Metric)
                if is_metric and not self.attributes.in_metric:
                    return self._libraries.call_metric(receiver, name, arguments, place)
                if function is not None:
                    return self._call(function, arguments.after({receiver}), place)
                return self._libraries.call_method(receiver, name, arguments, place)
            case Existing(target):
                return self.call_object(target, arguments, place)
            case Temporary(kind) if kind is not None:
                return self.call(self.attributes.of_class(callee, "__call__"), arguments, place)
        raise Doubt(UNRESOLVED)

    def call_object(self, target: Any, arguments: Arguments, place: Hashable) -> Values:
        """Return what an existing callable may return."""
        existing = self.heap.existing
        if target is None:  # an optional layer, behind a condition
            return set()
        if isinstance(target, partial):
            keywords = {name: existing(value) for name, value in target.keywords.items()} | arguments.keywords
            given = Arguments(arguments.positional, keywords, arguments.starred).after(*map(existing, target.args))
            return self.call_object(target.func, given, place)
        if isinstance(target, type) and self.is_own(target):
            return self._construct(target, arguments, place)
        if isinstance(target, FunctionType) and self._is_own_module(target.__globals__.get("__name__", "")):
            return self._call_source(target, arguments)
        if inspect.isroutine(target) and libraries.has_receiver(target):
            function = Existing(target.__func__) if isinstance(target, MethodType) and self.is_own(target) else None
            return self._call(
                Method(Existing(getattr(target, "__self__", None)), target.__name__, function), arguments, place
            )
        if inspect.isroutine(target) and hasattr(target, "__wrapped__"):
            return self.call_object(target.__wrapped__, arguments, place)
        if inspect.isroutine(target) or isinstance(target, type | np.ufunc):
            return self._libraries.call_function(target, arguments, place)
        return self.call(self.attributes.of_class(Existing(target), "__call__"), arguments, place)

    # -- the script's own code ----------------------------------------------------------------------------------------

    def _call_source(self, function: FunctionType, arguments: Arguments) -> Values:
        if not (definitions := self._sources.definitions(function)):
            raise Doubt(UNRESOLVED)
        if function not in self._scopes:
            scope = self._scopes[function] = Scope(function)
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
                scope.variables[name] = self.heap.existing(cell.cell_contents)
            for name, parameter in inspect.signature(function, follow_wrapped=False).parameters.items():
                if parameter.default is not None and parameter.default is not parameter.empty:
                    scope.variables[name] = self.heap.existing(parameter.default)
        return union(self._enter(Function(node, self._scopes[function]), arguments) for node in definitions)

    def _enter(self, function: Function, arguments: Arguments) -> Values:
        heap = self.heap
        variables = function.scope.variables
        parameters = function.node.args
        names = positional_names(function.node)
        given = dict(zip(names, arguments.positional, strict=False)) | arguments.keywords
        for name in (*names, *(each.arg for each in parameters.kwonlyargs)):
            heap.add(variables[name], given.pop(name, arguments.starred))
        others = union([*arguments.positional[len(names) :], *given.values(), arguments.starred])
        for starred in filter(None, (parameters.vararg, parameters.kwarg)):
            heap.add(variables[starred.arg], {heap.new(starred, others)})
        if self.is_first_visit(function):
            Walk(self, self.attributes, function, self._returned[function]).run()
        return set(self._returned[function])

    def _construct(self, kind: type, arguments: Arguments, place: Hashable) -> Values:
        made = self.heap.new(place, arguments.all, kind)
        for name in ("__new__", "__init__", "__post_init__"):
            method = getattr(kind, name, None)
            if _is_written(method) and self.is_own(method):
                self.call_object(method, arguments.after({Existing(kind) if name == "__new__" else made}), place)
        return {made}


def _is_written(member: Any) -> bool:
    """Whether a member of a class is a function that neither ``dataclass`` nor ``NamedTuple`` has generated."""
    return isinstance(member, FunctionType) and member.__code__.co_filename != "<string>"
