"""Registration of the strategies' names in Lightning's registry, without importing Lightning.

``Trainer(strategy="gossip")`` works after ``import lightning_gossip``, whichever of the two is imported first. A
process that does not need Lightning must not pay the seconds of its import. If Lightning is already imported, the names
are therefore registered immediately, and else when its strategies are imported. Each distribution has its own registry.

``"ddp_gossip"`` is the same as ``"gossip"``, and so on for all names. Some libraries (scvi-tools) only create a sampler
if the strategy's name contains ``ddp``.
"""

from __future__ import annotations

import sys
from functools import partial
from importlib import import_module
from itertools import product
from types import ModuleType
from typing import Any

from lightning_gossip.host.import_hook import AfterImport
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

_REGISTRIES = {f"{distribution}.strategies": distribution for distribution in DISTRIBUTIONS}
"""Distributions by the module that has their registry."""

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
    for home in _REGISTRIES:
        if hasattr(sys.modules.get(home), "StrategyRegistry"):
            _register(sys.modules[home])
    if _HOOK not in sys.meta_path:
        sys.meta_path.insert(0, _HOOK)


def _register(module: ModuleType) -> None:
    for prefix, (name, class_name), (suffix, start_method) in product(
        _PREFIXES, STRATEGIES.items(), _START_METHODS.items()
    ):
        module.StrategyRegistry.register(
            f"{prefix}{name}{suffix}",
            partial(_make, _REGISTRIES[module.__name__], name),
            description=f"{class_name} with `start_method` '{start_method}'",
            override=True,
            start_method=start_method,
        )


def _make(distribution: Distribution, name: str, **arguments: Any) -> Any:
    use_lightning(distribution)
    return getattr(import_module(f"lightning_gossip.strategies.{name}"), STRATEGIES[name])(**arguments)


_HOOK = AfterImport(_REGISTRIES, _register)
