"""Registration of the strategies' names in Lightning's registry, without importing Lightning.

``Trainer(strategy="gossip")`` works after ``import lightning_gossip``, whichever of the two is imported first. A
process that does not need Lightning must not pay the seconds of its import. If Lightning is already imported, the names
are therefore registered immediately, and else when its strategies are imported. Each distribution has its own registry.

``"ddp_gossip"`` is the same as ``"gossip"``, and so on for all names. Some libraries (scvi-tools) only create a sampler
if the strategy's name contains ``ddp``.
"""

import re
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

_BUILT_IN = {
    f"{prefix}{strategy}{suffix}": (strategy, {"start_method": start_method})
    for prefix, strategy, (suffix, start_method) in product(_PREFIXES, STRATEGIES, _START_METHODS.items())
}

_OF_LIGHTNING = re.compile(
    "auto|ddp(_spawn|_fork|_notebook)?(_find_unused.*)?|(deepspeed|fsdp|xla).*|single_(device|xla)"
)
"""Lightning's own names. Its registry may not be imported yet."""

_custom: dict[str, tuple[str, dict[str, Any]]] = {}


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


def register_strategy(name: str, strategy: str, /, **settings: Any) -> None:
    """Make ``Trainer(strategy=name)`` create a strategy with these settings, in both Lightning packages.

    Use it for libraries that accept only a name, pickle their Trainer's arguments, or import both packages. Each
    Trainer gets a new instance, whose constructor validates the settings. Registering a name again replaces it.

    Args:
        name: the new name.
        strategy: ``"elastic_gossip"``, ``"gossip"``, ``"local_sgd"``, ``"diloco"`` or ``"downpour"``.
        settings: the arguments of that strategy's class.

    Raises:
        ValueError: if ``strategy`` is unknown, or ``name`` is not lowercase or belongs to a built-in strategy.

    Example::

        register_strategy("slow_link", "local_sgd", period=16, wire_dtype="int4")
        trainer = Trainer(strategy="slow_link")
    """
    if not isinstance(strategy, str) or strategy not in STRATEGIES:
        raise ValueError(f"`strategy` must be one of {', '.join(map(repr, STRATEGIES))}; got {strategy!r}")
    if not isinstance(name, str) or not name.islower():  # Lightning converts the Trainer's argument to lowercase
        raise ValueError(f"`name` must be a lowercase string, got {name!r}")
    if name in _BUILT_IN or _OF_LIGHTNING.fullmatch(name):
        raise ValueError(f"`name` must not be that of a built-in strategy, got {name!r}. Try 'my_{name}'.")
    _custom[name] = strategy, settings
    register_with_lightning()


def _register(module: ModuleType) -> None:
    for name, (strategy, settings) in (_BUILT_IN | _custom).items():
        described = ", ".join(f"`{key}` {value!r}" for key, value in settings.items())
        module.StrategyRegistry.register(
            name,
            partial(_make, _REGISTRIES[module.__name__], strategy),
            description=f"{STRATEGIES[strategy]} with {described or 'its defaults'}",
            override=True,
            **settings,
        )


def _make(distribution: Distribution, name: str, **arguments: Any) -> Any:
    use_lightning(distribution)
    return getattr(import_module(f"lightning_gossip.strategies.{name}"), STRATEGIES[name])(**arguments)


_HOOK = AfterImport(_REGISTRIES, _register)
