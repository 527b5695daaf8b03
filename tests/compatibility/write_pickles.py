"""Store pickled objects of the package: ``python tests/compatibility/write_pickles.py NAME``.

``stored/strategies_<NAME>.ckpt`` has them among its hyperparameters, where some libraries put the Trainer's arguments.
Put the package that is to write them first on ``PYTHONPATH``.
"""

import sys
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch

import lightning_gossip as package

STORED = Path(__file__).with_name("stored")
FORK: dict[str, Any] = {"start_method": "fork"}


def of_version_0_1() -> dict[str, list[Any]]:
    strategies = [
        package.ElasticGossipStrategy(0.25, period=2, peers=package.WeightedPeers(2.0), **FORK),
        package.GossipStrategy("push", peers="ring", **FORK),
        package.DownpourStrategy(n_push=2, **FORK),
    ]
    connected = [package.GossipStrategy(period=2, **FORK)]  # with popen, it could not be pickled
    return {"strategies": strategies, "connected": connected, "others": [package.GossipMonitor()]}


def of_version_0_2() -> dict[str, list[Any]]:
    strategies = [
        package.ElasticGossipStrategy(period=2, outer_lr=0.5, peers=package.WeightedPeers(2.0), **FORK),
        package.GossipStrategy("push", peers="ring", **FORK),
        package.LocalSGDStrategy(period=3, **FORK),
        package.DiLoCoStrategy(period=2, **FORK),
        package.DownpourStrategy(**FORK),
        package.ElasticGossipStrategy(asynchronous=True, **FORK),
    ]
    connected = [package.LocalSGDStrategy(period=2, start_method=method) for method in ("popen", "fork")]
    others = [package.GossipMonitor(), package.ReplicaFabricStrategy(), package.Gossip]
    return {"strategies": strategies, "connected": connected, "others": others}


def of_later_versions() -> dict[str, list[Any]]:
    stored = of_version_0_2()
    stored["strategies"][2] = package.LocalSGDStrategy(period="auto", **FORK)
    stored["others"][2:] = package.DiLoCo, package.scheduler_steps
    return stored


if __name__ == "__main__":
    stored = {"0.1.0": of_version_0_1, "0.2.0": of_version_0_2}.get(package.__version__, of_later_versions)()
    for strategy in stored["connected"]:  # a Trainer gives its strategy a launcher and plugins
        pl.Trainer(accelerator="cpu", devices=2, strategy=strategy, logger=False)
        assert strategy.checkpoint_io is not None
    torch.save({"hyper_parameters": stored}, STORED / f"strategies_{sys.argv[1]}.ckpt")
