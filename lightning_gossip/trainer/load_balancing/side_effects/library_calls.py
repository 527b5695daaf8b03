"""The effects of calls into installed libraries. A call whose effects are not known here is unresolved."""

from __future__ import annotations

import sys
from collections.abc import Hashable
from typing import Any

import numpy as np
import torch
from torch import nn
from torchmetrics import Metric, MetricCollection

from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.load_balancing.side_effects import libraries
from lightning_gossip.trainer.load_balancing.side_effects.attributes import OPTIMIZERS, Attributes, kind_of
from lightning_gossip.trainer.load_balancing.side_effects.values import (
    UNRESOLVED,
    WRITES,
    Arguments,
    Calls,
    Doubt,
    Existing,
    Function,
    Method,
    Temporary,
    Value,
    Values,
    check_write,
    union,
)


class LibraryCalls:
    """Evaluates library calls for an analysis, and passes the script's own callbacks and layers back to it."""

    def __init__(self, analysis: Calls, attributes: Attributes) -> None:
        self._analysis = analysis
        self._heap = analysis.heap
        self._attributes = attributes

    def call_metric(self, metric: Value, name: str, arguments: Arguments, place: Hashable) -> Values:
        """Return the result of a torchmetric's method, and follow the script's own ``update`` and ``compute``."""
        if name not in ("__call__", "forward", "update"):  # others depend on the batches that this rank has trained
            raise Doubt("uses the state of a metric with")
        with changed(self._attributes, in_metric=True):
            for each in ("update",) if name == "update" else ("forward", "update", "compute"):
                if self._analysis.is_own(getattr(kind_of(metric), each)):
                    self._analysis.call(self._attributes.of_class(metric, each), arguments, place)
        return {self._heap.fresh}

    def call_method(self, receiver: Value, name: str, arguments: Arguments, place: Hashable) -> Values:
        """Return the result of a method that a library defines."""
        heap = self._heap
        kind = kind_of(receiver) or object
        target = receiver.target if isinstance(receiver, Existing) else None
        if issubclass(kind, torch.jit.ScriptModule | torch.jit.ScriptFunction):
            raise Doubt(UNRESOLVED)
        if issubclass(kind, nn.Module) and name == "__call__":
            return self._analysis.call(self._attributes.get({receiver}, "forward"), arguments, place)
        if isinstance(target, nn.Module) and name not in ("keys", "values", "items"):
            return self._call_module_method(target, name, arguments, place)
        if isinstance(target, type) and issubclass(target, torch.autograd.Function) and name == "apply":
            passes = heap.existing(
                *filter(self._analysis.is_own, (target.forward, target.setup_context, target.backward))
            )
            return self._analysis.call(passes, Arguments(starred=arguments.all | {heap.fresh}), place) | {heap.fresh}
        if isinstance(receiver, Temporary):
            if receiver.kind is None and name not in libraries.TEMPORARY_METHODS:
                raise Doubt(UNRESOLVED)
            if name in ("append", "insert", "setdefault") or (name == "add" and receiver is not heap.fresh):
                heap.add(receiver.contents, arguments.all)
            elif name in ("extend", "update"):
                heap.add(receiver.contents, heap.elements(arguments.all) | union(arguments.keywords.values()))
        elif name == "__call__" and libraries.is_stateless(kind.__module__, name):  # such as a composed transform
            self._call_parts(target, arguments, place)
        elif not libraries.only_reads(target, name):
            is_data = isinstance(target, (torch.Tensor, np.ndarray, *libraries.CONTAINERS, *libraries.MAPPINGS))
            raise Doubt(WRITES if is_data else UNRESOLVED)
        self._call_back(arguments, place)
        if name == "items":
            return heap.new_tuples(place, {heap.fresh}, heap.elements({receiver}))
        if name in ("get", "pop", "setdefault"):
            return heap.elements({receiver}) | union(arguments.positional[1:])
        return {receiver if name in libraries.VIEWS or name in ("values", "copy") else heap.fresh}

    def _call_module_method(self, module: nn.Module, name: str, arguments: Arguments, place: Hashable) -> Values:
        heap = self._heap
        if name == "forward" or (name == "update" and isinstance(module, Metric | MetricCollection)):
            self._call_parts(module, arguments, place)
        elif (listed := name.removeprefix("named_")) in libraries.MEMBERS:
            members = heap.existing(*getattr(module, listed)())
            return {heap.new(place, members)} if listed == name else heap.new_tuples(place, {heap.fresh}, members)
        elif isinstance(module, pl.LightningModule) and name == "optimizers":
            return {OPTIMIZERS}
        elif not (isinstance(module, pl.LightningModule) and name in ("log", "log_dict", "print")):
            raise Doubt(UNRESOLVED)
        return {heap.fresh}

    def _call_parts(self, owner: Any, arguments: Arguments, place: Hashable) -> None:
        """Follow the script's own layers and functions within a library's layer or transform."""
        passed = Arguments(starred=arguments.all | {self._heap.fresh})
        if not self._analysis.is_first_visit((Existing(owner), frozenset(passed.starred))):
            return
        parts = list(owner.children()) if isinstance(owner, nn.Module) else []
        for name, value in getattr(owner, "__dict__", {}).items():
            if not name.startswith("_") and not isinstance(owner, Metric):
                parts += value if isinstance(value, list | tuple) else [value]
        for part in parts:
            if callable(part) and not isinstance(part, type):
                if self._analysis.is_own(part) or isinstance(part, torch.jit.ScriptModule):
                    self._analysis.call_object(part, passed, place)
                else:
                    self._call_parts(part, passed, place)

    def call_function(self, function: Any, arguments: Arguments, place: Hashable) -> Values:
        """Return the result of a library's function or class."""
        heap = self._heap
        module = libraries.module_of(function)
        name = getattr(function, "__name__", "")
        if not libraries.is_stateless(module, name):
            if module.partition(".")[0] not in sys.stdlib_module_names:
                raise Doubt(UNRESOLVED)
            return self._call_builtin(name, arguments, place)
        written = set(arguments.keywords.get("out", ()))
        if libraries.is_in_place(name) or "inplace" in arguments.keywords:
            written |= arguments.first
        if isinstance(function, np.ufunc):
            written |= union(arguments.positional[function.nin :])
        check_write(written | heap.elements(written))
        returned = self._call_back(arguments, place)
        if isinstance(function, type):
            return {heap.new(place, set(), function)}
        return {heap.fresh} | (arguments.all if name in libraries.VIEWS else returned)

    def _call_builtin(self, name: str, arguments: Arguments, place: Hashable) -> Values:
        heap = self._heap
        if name in libraries.INSPECTING and "file" not in arguments.keywords:
            return {heap.fresh}
        if name == "enumerate":
            return heap.new_tuples(place, {heap.fresh}, heap.elements(arguments.first))
        if name == "zip" and arguments.starred:
            return {heap.new(place, {heap.new((place, "row"), heap.elements(arguments.all))})}
        if name == "zip":
            return heap.new_tuples(place, *map(heap.elements, arguments.positional))
        if name not in libraries.COLLECTING | libraries.SELECTING:
            raise Doubt(WRITES if name in ("setattr", "delattr") else UNRESOLVED)
        if name == "next":
            check_write(arguments.first)
        if name == "map":
            mapped = heap.elements(union([*arguments.positional[1:], arguments.starred]))
            return {heap.new(place, self._analysis.call(arguments.first, Arguments(starred=mapped), (place, "item")))}
        if name in ("filter", "defaultdict") or "key" in arguments.keywords:
            self._call_back(arguments, place)
        elements = heap.elements(arguments.all)
        if name == "sum":
            return {heap.fresh}
        if name in libraries.SELECTING:
            return elements | union(arguments.positional[1:])
        if name in ("dict", "OrderedDict"):  # from pairs or from keywords
            pairs = (each.contents for each in elements if isinstance(each, Temporary))
            elements |= union([*pairs, *arguments.keywords.values()])
        return {heap.new(place, elements)}

    def _call_back(self, arguments: Arguments, place: Hashable) -> Values:
        """Follow the functions among a library call's arguments, which it may call with the other ones."""
        functions: Values = {each for each in arguments.all if _is_function(each)}
        if not functions:
            return set()
        others = arguments.all - functions - {Existing(None)}
        return self._analysis.call(
            functions, Arguments(starred=others | self._heap.elements(others) | {self._heap.fresh}), place
        )


def _is_function(value: Value) -> bool:
    if isinstance(value, Existing):
        return callable(value.target) and not isinstance(value.target, type)
    return isinstance(value, Function | Method)
