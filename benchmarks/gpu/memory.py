"""Peak memory of rounds, gossip and Downpour on the device, beyond that of a rank that trains alone."""

from __future__ import annotations

import gc
import tempfile
from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch.utils.data import DataLoader

from benchmarks.gpu.correctness import GLOO
from benchmarks.gpu.ranks import gather, make_trainer
from benchmarks.gpu.rows import Check
from benchmarks.memory.training import Layers
from benchmarks.shared.trainer import make_trainer as make_quiet_trainer
from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy, LocalSGDStrategy

_PIECES_MB = 64
_CASES = {  # each with the copies of the model that it may keep on the device
    "LocalSGD": (partial(LocalSGDStrategy, period=2), 0),
    "DiLoCo, 4 bits": (partial(DiLoCoStrategy, period=2), 0),
    "DiLoCo, 4 bits, delay 1, 2 fragments": (partial(DiLoCoStrategy, period=2, delay=1, fragments=2), 0),
    "Downpour": (partial(DownpourStrategy, n_push=2, n_pull=2, dealt=False), 0),
    "elastic gossip": (partial(ElasticGossipStrategy, period=2), 1),
}


def all_checks(device: torch.device, small: bool = False) -> Iterator[Check]:
    """Train 100 million parameters under each scheme, with a validation and a checkpoint; ``small``: a rehearsal."""
    width, layers = 16 if small else 2048, 24
    data, folder = DataLoader(torch.ones(4, width)), gather(tempfile.mkdtemp())[0]
    options: dict[str, Any] = {"max_epochs": 1, "limit_val_batches": 1}

    def peak_mb(trainer: Any) -> float:
        gc.collect()
        if device.type == "cuda":
            torch.cuda.reset_peak_memory_stats(device)
        trainer.fit(Layers(layers, width, torch.float32), data, data)
        return torch.cuda.max_memory_allocated(device) / 1e6 if device.type == "cuda" else 0.0

    alone = peak_mb(make_quiet_trainer(accelerator=device.type, strategy=SingleDeviceStrategy(device), **options))
    for name, (strategy, copies) in _CASES.items():
        saving = {"enable_checkpointing": True, "callbacks": [ModelCheckpoint(folder, enable_version_counter=False)]}
        more = max(gather(peak_mb(make_trainer(device, strategy(**GLOO), **options, **saving)) - alone))
        limit = _PIECES_MB + copies * 4 * layers * width**2 / 1e6
        yield Check("memory", f"{name}: MB more than one rank alone", 2, more, limit, f"alone {alone:.0f} MB")
