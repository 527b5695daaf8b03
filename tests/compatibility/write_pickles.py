"""Store pickled objects of the package: ``python tests/compatibility/write_pickles.py NAME``.

``stored/strategies_<NAME>.ckpt`` has them among its hyperparameters, where some libraries put the Trainer's arguments.
Put the package that is to write them first on ``PYTHONPATH``.
"""

from __future__ import annotations

import sys
from typing import Any

import lightning.pytorch as pl
import torch
from write_examples import STORED

import lightning_gossip as package

if __name__ == "__main__":
    fork: dict[str, Any] = {"start_method": "fork"}
    strategies = [
        package.ElasticGossipStrategy(period=2, outer_lr=0.5, peers=package.WeightedPeers(2.0), **fork),
        package.GossipStrategy("push", peers="ring", **fork),
        package.LocalSGDStrategy(period="auto", **fork),
        package.DiLoCoStrategy(period=2, **fork),
        package.DownpourStrategy(**fork),
        package.ElasticGossipStrategy(asynchronous=True, **fork),
    ]
    # a Trainer gives its strategy a launcher and plugins
    connected = [package.LocalSGDStrategy(period=2, start_method=method) for method in ("popen", "fork")]
    for strategy in connected:
        pl.Trainer(accelerator="cpu", devices=2, strategy=strategy, logger=False)
        assert strategy.checkpoint_io is not None
    others = [package.GossipMonitor(), package.ReplicaFabricStrategy(), package.DiLoCo, package.scheduler_steps]
    stored = {"strategies": strategies, "connected": connected, "others": others}
    torch.save({"hyper_parameters": stored}, STORED / f"strategies_{sys.argv[1]}.ckpt")
