"""One pass over the body of a function. Branches and loops are not told apart: every statement may run at any time."""

from __future__ import annotations

import ast
import builtins
import os
from collections.abc import Iterator
from contextlib import contextmanager

from lightning_gossip.trainer.load_balancing.side_effects.attributes import Attributes
from lightning_gossip.trainer.load_balancing.side_effects.values import (
    UNRESOLVED,
    WRITES,
    Arguments,
    Calls,
    Doubt,
    Existing,
    Function,
    Temporary,
    Unknown,
    Values,
    check_write,
    union,
)

_LONGEST_QUOTE = 60


class Walk:
    """Evaluates the statements of a function, and adds what it may return to ``returned``."""

    def __init__(self, analysis: Calls, attributes: Attributes, function: Function, returned: Values) -> None:
        self._analysis = analysis
        self._heap = analysis.heap
        self._attributes = attributes
        self._node = function.node
        self._scope = function.scope
        self._returned = returned

    def run(self) -> None:
        """Evaluate the whole body."""
        if isinstance(self._node, ast.Lambda):
            self._heap.add(self._returned, self._read(self._node.body))
        else:
            for statement in self._node.body:
                self._execute(statement)

    def _describe(self, node: ast.expr | ast.stmt, verb: str) -> str:
        code = ast.unparse(node.func if isinstance(node, ast.Call) else node).splitlines()[0][:_LONGEST_QUOTE]
        if isinstance(node, ast.Call) and verb == WRITES:
            verb = "changes state with"
        return f"{os.path.basename(self._scope.function.__code__.co_filename)}:{node.lineno} {verb} `{code}`"

    @contextmanager
    def _at(self, node: ast.expr | ast.stmt) -> Iterator[None]:
        try:
            yield
        except Doubt as doubt:
            doubt.reason = doubt.reason or self._describe(node, doubt.verb)
            raise

    # -- statements ---------------------------------------------------------------------------------------------------

    def _execute(self, node: ast.AST) -> None:
        match node:
            case ast.Expr(ast.Call(ast.Attribute(target, "append" | "extend" as method), [item], []) as call):
                with self._at(call):
                    self._append(call, target, method, self._read(item))
            case ast.Assign(targets, value):
                values = self._read(value)
                for target in targets:
                    self._assign(target, values)
            case ast.AnnAssign(target, _, optional):
                self._assign(target, self._read(optional) if optional else set())
            case ast.AugAssign(target, _, value):
                self._assign(target, self._operate(node, self._read(value)))
                with self._at(target):
                    check_write(self._read(target) - {Existing(None)})
            case ast.Delete(targets):
                for target in targets:
                    self._assign(target, set())
            case ast.For(target, iterable, body, orelse):
                self._iterate(target, iterable)
                for statement in (*body, *orelse):
                    self._execute(statement)
            case ast.withitem(context, optional):
                values = self._read(context)
                if optional is not None:
                    self._assign(optional, values | self._heap.elements(values))
            case ast.Return(value) if value is not None:
                self._heap.add(self._returned, self._evaluate(value))  # the caller reads it, or only appends to it
            case ast.FunctionDef(name, decorator_list=[]):
                self._heap.add(self._scope.variables[name], self._define(node))
            case ast.Raise():
                pass  # it ends the run, or computes nothing that lasts
            case ast.Expr() | ast.If() | ast.While() | ast.With() | ast.Try() | ast.ExceptHandler() | ast.Assert():
                for child in ast.iter_child_nodes(node):
                    self._execute(child)
            case ast.Return() | ast.Pass() | ast.Break() | ast.Continue():
                pass
            case ast.expr():
                self._read(node)
            case ast.stmt():  # such as `global`, `nonlocal`, `import` and `class`
                with self._at(node):
                    raise Doubt("has the statement")

    def _assign(self, target: ast.expr, values: Values) -> None:
        with self._at(target):
            match target:
                case ast.Name(name):
                    self._heap.add(self._scope.variables[name], values)
                case ast.Starred(inner):
                    self._assign(inner, {self._heap.new(target, values)})
                case ast.Tuple(parts) | ast.List(parts):
                    tuples = {each for each in values if isinstance(each, Temporary) and len(each.fields) == len(parts)}
                    others = self._heap.elements(values - tuples)
                    for index, part in enumerate(parts):
                        self._assign(part, others | union(each.fields[index] for each in tuples))
                case ast.Attribute(owner, name):
                    owners = self._read(owner)
                    self._store({each for each in owners if not self._attributes.is_metric_state(each, name)}, values)
                case ast.Subscript(owner, index):
                    self._read(index)
                    self._store(self._read(owner), values)

    def _store(self, owners: Values, values: Values) -> None:
        check_write(owners)
        for owner in owners:
            if isinstance(owner, Temporary):
                self._heap.add(owner.contents, values)

    def _iterate(self, target: ast.expr, iterable: ast.expr) -> None:
        with self._at(iterable):
            self._assign(target, self._heap.elements(self._read(iterable)))

    def _append(self, call: ast.Call, target: ast.expr, method: str, items: Values) -> None:
        """Evaluate a statement such as ``self.outputs.append(loss)``, which is allowed if no step reads the list."""
        for receiver in self._collector(target):
            is_own = isinstance(receiver, Existing) and self._analysis.is_own(type(receiver.target))
            if is_own or isinstance(receiver, Temporary):
                self._analysis.call(self._attributes.methods({receiver}, method), Arguments([items]), call)

    def _collector(self, node: ast.expr) -> Values:
        """Return the lists that ``node`` selects; note them, and the containers around them, as appended to."""
        match node:
            case ast.Subscript(owner, key):
                self._read(key)
                values = self._heap.elements(self._collector(owner))
            case ast.Call(ast.Attribute(owner, "setdefault"), [key, default], []):
                self._read(key)
                owners = self._collector(owner)
                defaults = self._read(default)
                self._store({each for each in owners if isinstance(each, Temporary)}, defaults)
                values = self._heap.elements(owners)
            case _:
                values = self._evaluate(node)
        for value in values:
            if not isinstance(value, Temporary):
                self._analysis.appended.setdefault(value, self._describe(node, "reads and appends to"))
        return values

    # -- expressions --------------------------------------------------------------------------------------------------

    def _read(self, node: ast.expr) -> Values:
        values = self._evaluate(node)
        self._analysis.read |= values
        return values

    def _evaluate(self, node: ast.expr) -> Values:
        with self._at(node):
            values = self._values_of(node)
            self._analysis.call_operators(values)
            return values

    def _values_of(self, node: ast.expr) -> Values:
        heap = self._heap
        match node:
            case ast.Constant(None):
                return set()
            case ast.Name(name):
                return self._variable(name)
            case ast.Attribute(owner, name) | ast.Call(ast.Name("getattr"), [owner, ast.Constant(str(name))]):
                return self._attributes.get(self._read(owner), name)
            case ast.Call(ast.Name("getattr"), [owner, ast.Constant(str(name)), default]):
                return self._attributes.get(self._read(owner), name) | self._read(default)
            case ast.Call(function):
                return self._analysis.call(self._callees(function), self._arguments(node), node)
            case ast.Subscript(owner, index):
                self._read(index)
                return self._read(owner) if isinstance(index, ast.Slice) else heap.elements(self._read(owner))
            case ast.Starred(inner):
                return heap.elements(self._read(inner))
            case ast.Tuple(parts) if not any(isinstance(part, ast.Starred) for part in parts):
                return {heap.new_tuple(node, [self._read(part) for part in parts])}
            case ast.Tuple(parts) | ast.List(parts) | ast.Set(parts):
                return {heap.new(node, union(map(self._read, parts)))}
            case ast.Dict(keys, parts):
                contents: Values = set()
                for key, part in zip(keys, parts, strict=True):
                    contents |= heap.elements(self._read(part)) if key is None else self._read(key) | self._read(part)
                return {heap.new(node, contents)}
            case ast.ListComp() | ast.SetComp() | ast.GeneratorExp() | ast.DictComp():
                for loop in node.generators:
                    self._iterate(loop.target, loop.iter)
                    for condition in loop.ifs:
                        self._read(condition)
                return {heap.new(node, self._operands(node))}
            case ast.IfExp(test, body, orelse):
                self._read(test)
                return self._read(body) | self._read(orelse)
            case ast.BoolOp():
                return self._operands(node)
            case ast.BinOp():
                return self._operate(node, self._operands(node))
            case ast.NamedExpr(target, value):
                values = self._read(value)
                self._assign(target, values)
                return values
            case ast.Lambda():
                return self._define(node)
            case ast.Yield() | ast.YieldFrom():
                values = self._operands(node)
                heap.add(self._returned, {heap.new(node, values)} if isinstance(node, ast.Yield) else values)
            case _:
                self._operands(node)
        return {heap.fresh}

    def _operands(self, node: ast.AST) -> Values:
        return union(self._read(child) for child in ast.iter_child_nodes(node) if isinstance(child, ast.expr))

    def _operate(self, node: ast.AST, operands: Values) -> Values:
        """Return the result of arithmetic: a new tensor or number, or joined containers with the same elements."""
        joined: Values = {each for each in operands if isinstance(each, Temporary) and each is not self._heap.fresh}
        joined |= {each for each in operands if isinstance(each, Existing) and type(each.target) in (list, tuple, dict)}
        return {self._heap.fresh, self._heap.new(node, self._heap.elements(joined))} if joined else {self._heap.fresh}

    def _variable(self, name: str) -> Values:
        function = self._scope.function
        values = set(self._scope.variables.get(name, ()))
        code = function.__code__
        if name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            return values
        for space in (function.__globals__, vars(builtins)):
            if name in space:
                return values | self._heap.existing(space[name])
        return values if name in self._scope.variables else {Unknown(name)}

    def _define(self, node: ast.FunctionDef | ast.Lambda) -> Values:
        parameters = node.args
        positional = reversed([*parameters.posonlyargs, *parameters.args])
        defaults = [
            *zip(positional, reversed(parameters.defaults), strict=False),
            *zip(parameters.kwonlyargs, parameters.kw_defaults, strict=True),
        ]
        for parameter, default in defaults:
            if default is not None:
                self._heap.add(self._scope.variables[parameter.arg], self._read(default))
        return {Function(node, self._scope)}

    def _callees(self, node: ast.expr) -> Values:
        match node:
            case ast.Attribute(ast.Call(ast.Name("super"), given), name):
                if given:
                    kinds, receivers = map(self._read, given)
                else:
                    kinds = self._variable("__class__")
                    receivers = self._variable(self._node.args.args[0].arg)
                kind = kinds.pop() if len(kinds) == 1 else None
                if not isinstance(kind, Existing):
                    raise Doubt(UNRESOLVED)
                return union(self._attributes.of_class(receiver, name, after=kind.target) for receiver in receivers)
            case ast.Attribute(owner, name):
                return self._attributes.methods(self._read(owner), name)
        return self._read(node)

    def _arguments(self, call: ast.Call) -> Arguments:
        star = next((index for index, each in enumerate(call.args) if isinstance(each, ast.Starred)), len(call.args))
        values = [self._read(each) for each in call.args]
        keywords = {each.arg: self._read(each.value) for each in call.keywords if each.arg}
        unpacked = [self._heap.elements(self._read(each.value)) for each in call.keywords if not each.arg]
        return Arguments(values[:star], keywords, union([*values[star:], *unpacked]))
