"""Finds the attributes that a script assigns while it resumes, so that a repeated hook does not change them."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any
from unittest import mock

from torch import nn

from lightning_gossip.trainer.internals.names import pl

Namespace = dict[Any, Any]
"""The attributes of an object, or the entries of a dict."""

Assigned = list[tuple[Namespace, set[Any]]]
"""Namespaces, each with some of its keys."""

_Assign = Callable[[object, str, object], None]
_OF_TORCH = frozenset(vars(nn.Module()))


class ScriptAttributes:
    """Watches the attributes of ``owners``, of their layers, and of the objects and dicts that these refer to.

    A comparison misses an assignment of the value that an attribute has already, such as 0 or False. So those to the
    ``owners`` themselves are recorded too, until ``closing`` closes.
    """

    def __init__(self, owners: Sequence[object], closing: ExitStack) -> None:
        self._before = [(namespace, dict(namespace)) for owner in owners for namespace in _namespaces(owner)]
        self._recorded: dict[int, set[str]] = {id(vars(owner)): set() for owner in owners}
        kinds: dict[Any, None] = dict.fromkeys(map(type, owners))
        for kind in kinds:
            closing.enter_context(mock.patch.object(kind, "__setattr__", _recording(kind.__setattr__, self._recorded)))

    def assigned(self) -> Assigned:
        """Return those that were assigned so far."""
        found = []
        for namespace, before in self._before:
            keys = {key for key, now in dict(namespace).items() if key not in before or before[key] is not now}
            if keys := keys | self._recorded.get(id(namespace), set()):
                found.append((namespace, keys))
        return found


def _recording(assign: _Assign, recorded: dict[int, set[str]]) -> _Assign:
    """Return a ``__setattr__`` that refers to no object of the script, because cloudpickle saves it with its class."""

    def record(owner: object, name: str, value: object) -> None:
        assign(owner, name, value)
        recorded.get(id(vars(owner)), set()).add(name)

    return record


def _namespaces(owner: object) -> Iterator[Namespace]:
    for layer in owner.modules() if isinstance(owner, nn.Module) else [owner]:
        yield vars(layer)
        for name, value in dict(vars(layer)).items():
            if name in _OF_TORCH or isinstance(value, pl.Trainer):
                continue
            if type(value) is dict or (name == "_hparams" and isinstance(value, dict)):
                yield value
            elif type(getattr(value, "__dict__", None)) is dict:
                yield vars(value)
