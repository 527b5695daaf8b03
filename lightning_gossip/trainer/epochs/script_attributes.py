"""Finds the attributes of a script's objects that a hook has assigned, so that they can be restored."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from torch import nn

from lightning_gossip.trainer.internals.names import pl

Namespace = dict[Any, Any]
"""The attributes of an object, or the entries of a dict."""

Assigned = list[tuple[Namespace, set[Any]]]
"""Namespaces, each with some of its keys."""

Numbers = dict[str, dict[str, float | None]]
"""Values by the path of their namespace and their key, as plain data. None stands for a missing one."""

_OF_TORCH = frozenset(vars(nn.Module()))
_NUMBERS = (bool, int, float)


class ScriptAttributes:
    """Remembers the attributes of ``owners``, of their layers, and of the objects and dicts that these refer to."""

    def __init__(self, owners: Sequence[object]) -> None:
        self._namespaces = dict(_namespaces(owners))
        self._before = {path: dict(namespace) for path, namespace in self._namespaces.items()}

    def assigned(self) -> Assigned:
        """Return those that are new, or refer to another object now."""
        return [(namespace, keys) for path, namespace in self._namespaces.items() if (keys := self._assigned(path))]

    def earlier_numbers(self) -> Numbers:
        """Return the remembered values of those that have become another number."""
        found: Numbers = {}
        for path, namespace in self._namespaces.items():
            before = self._before[path]
            for key in self._assigned(path):
                if type(key) is str and type(namespace[key]) in _NUMBERS and type(before.get(key, 0)) in _NUMBERS:
                    found.setdefault(path, {})[key] = before.get(key)
        return found

    def _assigned(self, path: str) -> set[Any]:
        before = self._before[path]
        return {key for key, now in self._namespaces[path].items() if key not in before or before[key] is not now}


@contextmanager
def rewound(owners: Sequence[object], numbers: Numbers) -> Iterator[None]:
    """Give attributes their earlier ``numbers`` for a hook. Those that it does not assign return afterwards."""
    entries = [
        (namespace, key, earlier, namespace.get(key))
        for path, namespace in _namespaces(owners)
        for key, earlier in numbers.get(path, {}).items()
        if type(namespace.get(key, 0)) in _NUMBERS
    ]
    for namespace, key, earlier, _ in entries:
        _put(namespace, key, earlier)
    try:
        yield
    finally:
        for namespace, key, earlier, present in entries:
            if namespace.get(key) is earlier:
                _put(namespace, key, present)


def _put(namespace: Namespace, key: str, value: float | None) -> None:
    if value is None:
        namespace.pop(key, None)
    else:
        namespace[key] = value


def _namespaces(owners: Sequence[object]) -> Iterator[tuple[str, Namespace]]:
    """Yield each namespace with a path that is the same in every run of the script."""
    for number, owner in enumerate(owners):
        layers: Mapping[str, object] = dict(owner.named_modules()) if isinstance(owner, nn.Module) else {"": owner}
        for layer_name, layer in layers.items():
            path = f"{number}/{type(owner).__name__}/{layer_name}"
            yield path, vars(layer)
            for name, value in vars(layer).items():
                namespace = value if isinstance(value, dict) else getattr(value, "__dict__", None)
                if isinstance(namespace, dict) and name not in _OF_TORCH and not isinstance(value, pl.Trainer):
                    yield f"{path}/{name}", namespace
