"""The values that an expression in a training step may have."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from numbers import Number
from types import FunctionType
from typing import Any, Protocol

import numpy as np
import torch

from lightning_gossip.trainer.load_balancing.side_effects.libraries import CONTAINERS, MAPPINGS
from lightning_gossip.trainer.load_balancing.side_effects.source import Definition


class Doubt(Exception):
    """Ends the analysis: the step may keep state.

    Args:
        verb: what the code does, such as "updates".

    Attributes:
        reason: a clause with the place and the code, once the innermost expression has added them.
    """

    def __init__(self, verb: str) -> None:
        self.verb = verb
        self.reason = ""


WRITES, UNRESOLVED = "updates", "makes a call that cannot be analyzed,"


@dataclass(frozen=True, eq=False)
class Existing:
    """An object that exists before the step, and so outlives it."""

    target: Any

    def __hash__(self) -> int:
        return id(self.target)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Existing) and other.target is self.target


@dataclass(frozen=True)
class Unknown:
    """An object that may outlive the step and cannot be inspected, such as an attribute that a later hook sets."""

    name: str


@dataclass(eq=False)
class Temporary:
    """All objects that the step creates at one place.

    Attributes:
        kind: their class; None for tensors, numbers and Python's containers.
        contents: their elements and attributes.
        fields: the elements by position, if the objects are tuples.
    """

    kind: type | None = None
    contents: Values = field(default_factory=set)
    fields: list[Values] = field(default_factory=list)


@dataclass(frozen=True)
class Method:
    """A function that is bound to a ``receiver``; ``function`` is None for a library's method, known by ``name``."""

    receiver: Value
    name: str
    function: Existing | None = None


@dataclass(eq=False)
class Scope:
    """The variables of all calls of a function. The functions that are defined within it share them."""

    function: FunctionType
    variables: dict[str, Values] = field(default_factory=lambda: defaultdict(set))


@dataclass(frozen=True)
class Function:
    """A definition with the scope in which it runs."""

    node: Definition
    scope: Scope


Value = Existing | Unknown | Temporary | Method | Function
Values = set[Value]


def union(sets: Iterable[Values]) -> Values:
    """Return the values of all sets."""
    return set().union(*sets)


def check_write(targets: Values) -> None:
    """Raise :class:`Doubt` unless all targets of a write end with the step."""
    if not all(isinstance(target, Temporary) for target in targets):
        raise Doubt(WRITES)


@dataclass(frozen=True)
class Arguments:
    """The arguments of a call; ``starred`` may go to any parameter that the others leave open."""

    positional: Sequence[Values] = ()
    keywords: dict[str, Values] = field(default_factory=dict)
    starred: Values = field(default_factory=set)

    @property
    def all(self) -> Values:
        """The values of all arguments."""
        return union([*self.positional, *self.keywords.values(), self.starred])

    @property
    def first(self) -> Values:
        """The values that the first parameter may get."""
        return self.positional[0] if self.positional else self.all

    def after(self, *first: Values) -> Arguments:
        """Return these arguments with others before them."""
        return Arguments([*first, *self.positional], self.keywords, self.starred)


class Heap:
    """The temporary objects of one analysis.

    Attributes:
        fresh: stands for the batch, for immutable values, and for all tensors that the step computes.
        has_grown: whether :meth:`add` has added a value to a set.
    """

    def __init__(self) -> None:
        self.fresh = Temporary()
        self.has_grown = False
        self._by_place: dict[Hashable, Temporary] = {}
        self._elements: dict[Existing, Values] = {}

    def add(self, target: Values, values: Values) -> None:
        """Add ``values`` to a set that lasts from one pass of the analysis to the next."""
        if not values <= target:
            target |= values
            self.has_grown = True

    def existing(self, *targets: Any) -> Values:
        """Return the values of objects that exist before the step."""
        immutable = Number | str | bytes | range | torch.dtype | torch.device
        return {self.fresh if isinstance(target, immutable) else Existing(target) for target in targets}

    def new(self, place: Hashable, contents: Values, kind: type | None = None) -> Temporary:
        """Return the object that the step creates at ``place``."""
        made = self._by_place.setdefault((place, kind), Temporary(kind))
        self.add(made.contents, contents)
        return made

    def new_tuple(self, place: Hashable, fields: Sequence[Values]) -> Temporary:
        """Return the tuple that the step creates at ``place``."""
        made = self.new((place, len(fields)), union(fields))
        made.fields = made.fields or [set() for _ in fields]
        for known, values in zip(made.fields, fields, strict=True):
            self.add(known, values)
        return made

    def new_tuples(self, place: Hashable, *fields: Values) -> Values:
        """Return a container of tuples, such as the result of ``zip``."""
        return {self.new(place, {self.new_tuple(place, fields)})}

    def elements(self, containers: Values) -> Values:
        """Return what indexing or iterating the ``containers`` may give."""
        return union(map(self._elements_of, containers))

    def _elements_of(self, value: Value) -> Values:
        if isinstance(value, Temporary):
            return value.contents | {self.fresh} if value is self.fresh or value.kind else value.contents
        if not isinstance(value, Existing) or isinstance(value.target, torch.Tensor | np.ndarray):
            return {value}
        target = value.target
        if isinstance(target, Iterator):
            raise Doubt(WRITES)
        if value not in self._elements:
            items = (
                target.values() if isinstance(target, MAPPINGS) else target if isinstance(target, CONTAINERS) else ()
            )
            # a later hook may fill an empty container
            self._elements[value] = self.existing(*items) or {Unknown(f"element of {id(target)}")}
        return self._elements[value]


class Calls(Protocol):
    """What the parts of :class:`~.calls.Analysis` need of it: any expression may lead to a further call."""

    heap: Heap
    appended: dict[Value, str]
    read: Values

    def is_own(self, thing: Any) -> bool: ...  # noqa: D102
    def is_first_visit(self, key: Hashable) -> bool: ...  # noqa: D102
    def call(self, callees: Values, arguments: Arguments, place: Hashable) -> Values: ...  # noqa: D102
    def call_object(self, target: Any, arguments: Arguments, place: Hashable) -> Values: ...  # noqa: D102
    def call_operators(self, values: Values) -> None: ...  # noqa: D102
