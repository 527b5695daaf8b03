"""The strategies' names in Lightning's registry, whether Lightning or this package is imported first."""

import subprocess
import sys

import lightning.pytorch as pl
import pytest
from helpers.environments import LEAN
from helpers.waiting import LIMIT

from lightning_gossip import LocalSGDStrategy, register_strategy
from lightning_gossip.host.import_hook import AfterImport
from lightning_gossip.trainer.registration import STRATEGIES, register_with_lightning

REPORT = """
import inspect
import sys
import lightning.pytorch as pl
import lightning.pytorch.strategies as strategies
registered = strategies.StrategyRegistry.available_strategies()
print(*(name for name in registered if name.partition("_")[0] in ("gossip", "elastic", "downpour")))
print("ddp" in registered, inspect.getsource(strategies)[:3] != "")
print(strategies.__loader__ is strategies.__spec__.loader, "exec_module" in vars(strategies.__loader__))
trainer = pl.Trainer(strategy="elastic_gossip_spawn", accelerator="cpu", devices=2, logger=False, barebones=True)
print(type(trainer.strategy).__name__, trainer.strategy._start_method)
"""
NAMES = [
    f"{name}{start}"
    for name in ("downpour", "elastic_gossip", "gossip")
    for start in ("", "_fork", "_notebook", "_spawn")
]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("imports", ["lightning_gossip, lightning.pytorch", "lightning.pytorch, lightning_gossip"])
def test_names_are_registered_in_whichever_order_the_two_are_imported(imports: str) -> None:
    """Lightning's module keeps its own loader, and its source is found."""
    command = [sys.executable, "-c", f"import {imports}\n{REPORT}"]
    done = subprocess.run(command, env=LEAN, capture_output=True, text=True, timeout=LIMIT, check=True)
    names, lightnings, loader, made = done.stdout.splitlines()
    assert sorted(names.split()) == NAMES
    assert lightnings == "True True"
    assert loader == "True False"
    assert made == "ElasticGossipStrategy spawn"


@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.parametrize(
    "start", ["", "_spawn", *(pytest.param(s, marks=pytest.mark.linux) for s in ("_fork", "_notebook"))]
)
def test_names_with_ddp_select_the_same_strategies(name: str, start: str) -> None:
    """scvi-tools checks `"ddp" in strategy` before it adds its own sampler."""
    registry = pl.strategies.StrategyRegistry
    one, other = registry.get(f"{name}{start}"), registry.get(f"ddp_{name}{start}")
    assert type(one) is type(other)
    assert type(one).__name__ == STRATEGIES[name]
    assert one._start_method == other._start_method


def is_our_hook(finder: object) -> bool:
    return isinstance(finder, AfterImport)


def test_repeated_registration_adds_only_one_import_hook(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "meta_path", [finder for finder in sys.meta_path if not is_our_hook(finder)])
    monkeypatch.delitem(sys.modules, "lightning.pytorch.strategies")
    register_with_lightning()
    register_with_lightning()
    assert sum(map(is_our_hook, sys.meta_path)) == 1


def test_a_registered_name_gives_each_trainer_its_own_strategy_with_the_settings():
    register_strategy("my_rounds", "diloco")
    register_strategy("my_rounds", "local_sgd", period=7)
    one, other = (pl.Trainer(strategy="my_rounds", accelerator="cpu", barebones=True).strategy for _ in range(2))
    assert one is not other
    assert (type(one), one.scheme.period) == (LocalSGDStrategy, 7)


@pytest.mark.parametrize(
    ("name", "strategy", "message"),
    [
        ("mine", LocalSGDStrategy, "`strategy` must be one of 'gossip'"),
        ("Mine", "gossip", "`name` must be a lowercase string, got 'Mine'"),
        *((name, "gossip", "must not be that of a built-in") for name in ("ddp", "auto", "ddp_spawn", "diloco")),
    ],
)
def test_an_invalid_registration_raises(name, strategy, message):
    with pytest.raises(ValueError, match=message):
        register_strategy(name, strategy)


BOTH = """
import lightning.pytorch, lightning_gossip
lightning_gossip.register_strategy("mine", "local_sgd", period=7)
import pytorch_lightning as pl
strategy = pl.Trainer(strategy="mine", accelerator="cpu", barebones=True).strategy
assert isinstance(strategy, pl.strategies.Strategy) and strategy.scheme.period == 7
"""


@pytest.mark.long
@pytest.mark.processes
def test_a_registered_name_follows_the_package_of_the_trainer():
    assert subprocess.run([sys.executable, "-c", BOTH], env=LEAN, timeout=LIMIT).returncode == 0
