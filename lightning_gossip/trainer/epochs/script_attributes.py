"""Finds the attributes of a script's objects that the script has assigned, so that they can be restored."""

from collections.abc import Iterable, Iterator
from typing import Any

from torch import nn

from lightning_gossip.trainer.internals.names import pl

Namespace = dict[Any, Any]
"""The attributes of an object, or the entries of a dict."""

Assigned = list[tuple[Namespace, set[Any]]]
"""Namespaces, each with some of its keys."""

_OF_TORCH = frozenset(vars(nn.Module()))


class ScriptAttributes:
    """Remembers the attributes of ``owners``, of their layers, and of the objects and dicts that these refer to."""

    def __init__(self, owners: Iterable[object]) -> None:
        self._before = [(namespace, dict(namespace)) for owner in owners for namespace in _namespaces(owner)]

    def assigned(self) -> Assigned:
        """Return those that are new, or refer to another object now."""
        found = []
        for namespace, before in self._before:
            if keys := {key for key, now in namespace.items() if key not in before or before[key] is not now}:
                found.append((namespace, keys))
        return found


def _namespaces(owner: object) -> Iterator[Namespace]:
    for layer in owner.modules() if isinstance(owner, nn.Module) else [owner]:
        yield vars(layer)
        for name, value in vars(layer).items():
            namespace = value if type(value) is dict else getattr(value, "__dict__", None)
            if type(namespace) is dict and name not in _OF_TORCH and not isinstance(value, pl.Trainer):
                yield namespace
