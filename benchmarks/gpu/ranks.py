"""Ranks that share one device: for Lightning, each rank is a node with one device."""

from __future__ import annotations

import os
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.fabric.plugins.environments import TorchElasticEnvironment

from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.trainer import make_trainer as make_quiet_trainer
from benchmarks.shared.trainer import quieten

TIMEOUT = timedelta(minutes=2)


def share_device(world_size: int, function: Callable[[], None], seconds: float) -> None:
    """Call ``function`` in forked ranks that all use the first device; pass on their exceptions.

    The calling process must not have used CUDA, or the forked ones cannot use it.
    """
    run_ranks(world_size, partial(_run, function), seconds, nodes=world_size)


def _run(function: Callable[[], None]) -> None:
    quieten()
    torch.set_num_threads(1)
    torch.set_float32_matmul_precision("high")
    function()


def make_trainer(device: torch.device, strategy: Any, **kwargs: Any) -> pl.Trainer:
    """Return a quiet Trainer of one device on each of as many nodes as there are ranks."""
    return make_quiet_trainer(
        accelerator=device.type,
        devices=1,
        num_nodes=int(os.environ["WORLD_SIZE"]),
        strategy=strategy,
        plugins=[TorchElasticEnvironment()],
        **kwargs,
    )
