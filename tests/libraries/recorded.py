"""Helpers for the programs in this folder: the strategy, and a record that each rank writes for the test."""

import json
import sys
from pathlib import Path
from typing import Any

import torch
from torch import nn

import lightning_gossip

OUT = Path(sys.argv[1])
NAME = sys.argv[2]
PERIOD = 4
"""Steps between DiLoCo's rounds: few, because these programs make few steps."""


def by_name(prefix: str = "") -> Any:
    """Return the strategy's name with ``prefix``, or a new name if its defaults do not suit a short training."""
    if NAME != "diloco":
        return prefix + NAME
    lightning_gossip.register_strategy(name := f"{prefix}short_rounds", NAME, period=PERIOD)
    return name


def as_object() -> Any:
    """Return the strategy as an object, for libraries that check its class."""
    if NAME == "diloco":
        return lightning_gossip.DiLoCoStrategy(period=PERIOD)
    return lightning_gossip.DownpourStrategy() if NAME == "downpour" else lightning_gossip.ElasticGossipStrategy()


def equal(one: nn.Module, other: nn.Module) -> bool:
    """Return whether two modules have the same state, bit for bit."""
    ours, theirs = one.state_dict(), other.state_dict()
    return ours.keys() == theirs.keys() and all(torch.equal(ours[name], theirs[name]) for name in ours)


class Recorded:
    """Records a rank's losses and number of exchanges; combine it with the ``Callback`` of the library's Lightning."""

    def __init__(self) -> None:
        self.rank = 0
        self.strategy = ""
        self.losses: list[float] = []
        self.exchanges = 0

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        strategy = trainer.strategy
        self.rank, self.strategy = trainer.global_rank, type(strategy).__name__
        self.losses.append(float(outputs["loss"]))
        self.exchanges = strategy.downpour_stats.pushes if NAME == "downpour" else strategy.exchange.stats.exchanges

    def leave(self, module: nn.Module, loaded: nn.Module | None = None, predicted: Any = None) -> None:
        """Write this rank's records and its state after ``fit``.

        Args:
            module: the trained module.
            loaded: the same module, loaded from the library's saved file.
            predicted: predictions of the loaded module.
        """
        record = {
            "strategy": self.strategy,
            "losses": self.losses,
            "exchanges": self.exchanges,
            "parameters": sum(float(parameter.double().norm()) for parameter in module.parameters()),
            "loaded_equal": None if loaded is None else equal(module, loaded),
            "predicted_finite": None if predicted is None else bool(torch.as_tensor(predicted).isfinite().all()),
        }
        (OUT / f"rank_{self.rank}.json").write_text(json.dumps(record))
