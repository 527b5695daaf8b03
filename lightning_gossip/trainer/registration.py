"""Registration of the strategies' names in Lightning's registry, without importing Lightning.

``Trainer(strategy="gossip")`` works after ``import lightning_gossip``, whichever of the two is imported first. A
process that does not need Lightning must not pay the seconds of its import. If Lightning is already imported, the names
are therefore registered immediately, and else when its strategies are imported. Each distribution has its own registry.

``"ddp_gossip"`` is the same as ``"gossip"``, and so on for all names. Some libraries (scvi-tools) only create a sampler
if the strategy's name contains ``ddp``.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from itertools import product
from types import ModuleType
from typing import Any

from lightning_gossip.host.versions import refuse_compromised_lightning
from lightning_gossip.trainer.distribution import DISTRIBUTIONS, Distribution, use_lightning

STRATEGIES = {
    "gossip": "GossipStrategy",
    "elastic_gossip": "ElasticGossipStrategy",
    "local_sgd": "LocalSGDStrategy",
    "diloco": "DiLoCoStrategy",
    "downpour": "DownpourStrategy",
}
"""Strategy classes by name, which is also the name of the module in ``lightning_gossip.strategies``."""

_PREFIXES = ("", "ddp_")
"""Optional prefixes of the name, without effect on the strategy."""

_START_METHODS = {"": "popen", "_spawn": "spawn", "_fork": "fork", "_notebook": "fork"}
"""Start methods by suffix of the name."""


def register_with_lightning() -> None:
    """Register the names now if Lightning's strategies are imported, else on their import; repeated calls do nothing.

    Raises:
        RuntimeError: if a release of Lightning that steals credentials is installed.
    """
    refuse_compromised_lightning()
    for distribution in DISTRIBUTIONS:
        module = sys.modules.get(_registry_home(distribution))
        if module is not None and hasattr(module, "StrategyRegistry"):
            _register(distribution, module)
        elif not any(
            isinstance(finder, _AwaitLightning) and finder.distribution == distribution for finder in sys.meta_path
        ):
            sys.meta_path.insert(0, _AwaitLightning(distribution))


def _registry_home(distribution: Distribution) -> str:
    return f"{distribution}.strategies"


def _register(distribution: Distribution, module: ModuleType) -> None:
    for prefix, (name, class_name), (suffix, start_method) in product(
        _PREFIXES, STRATEGIES.items(), _START_METHODS.items()
    ):
        module.StrategyRegistry.register(
            f"{prefix}{name}{suffix}",
            partial(_make, distribution, name),
            description=f"{class_name} with `start_method` '{start_method}'",
            override=True,
            start_method=start_method,
        )


def _make(distribution: Distribution, name: str, **arguments: Any) -> Any:
    use_lightning(distribution)
    return getattr(import_module(f"lightning_gossip.strategies.{name}"), STRATEGIES[name])(**arguments)


class _AwaitLightning(MetaPathFinder):
    """Import hook that finds Lightning's strategies in the usual way, and registers ours after their import."""

    def __init__(self, distribution: Distribution) -> None:
        self.distribution = distribution

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != _registry_home(self.distribution):
            return None
        sys.meta_path.remove(self)
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and spec.loader is not None:
            spec.loader = _ThenRegister(self.distribution, spec.loader)
        return spec


class _ThenRegister(Loader):
    """Loader that runs a module's own loader, and then the registration."""

    def __init__(self, distribution: Distribution, loader: Loader) -> None:
        self._family = distribution
        self._loader = loader

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        if module.__spec__ is not None:
            module.__spec__.loader = self._loader  # code that reads the module's source needs the original loader
        module.__loader__ = self._loader
        self._loader.exec_module(module)
        _register(self._family, module)
