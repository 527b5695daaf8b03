"""Changes to a module that a process may never import, and must not import early."""

import copy
from collections.abc import Callable, Collection
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any


class AfterImport(MetaPathFinder):
    """Entry for ``sys.meta_path`` that finds the modules ``names`` as usual, and calls ``then`` after their import."""

    def __init__(self, names: Collection[str], then: Callable[[ModuleType], None]) -> None:
        self._names = names
        self._then = then

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Return how to import the module; None if it is another one."""
        spec = PathFinder.find_spec(name, path, target) if name in self._names else None
        if spec is None:
            return spec
        loader = spec.loader
        if loader is None:
            return spec

        def exec_module(module: ModuleType) -> None:
            spec.loader = module.__loader__ = loader
            loader.exec_module(module)
            self._then(module)

        spec.loader = copy.copy(loader)  # the loader of an archive serves other modules too
        vars(spec.loader)["exec_module"] = exec_module
        return spec
