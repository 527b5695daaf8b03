"""Train on three workers of a running Ray, without an end; ``python -m benchmarks.faults.on_ray`` starts this script.

Arguments: a folder in which each worker notes its steps, ``gossip`` or ``ddp``, the steps of an epoch, ``lost_after``.
"""

from __future__ import annotations

import os
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import ray
import torch
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.lightning import RayDDPStrategy, RayLightningEnvironment, RayTrainReportCallback, prepare_trainer
from ray.train.torch import TorchTrainer
from torch.utils.data import DataLoader

import lightning_gossip

FOLDER, SURVIVES, EPOCH, LOST_AFTER = Path(sys.argv[1]), sys.argv[2] == "gossip", int(sys.argv[3]), float(sys.argv[4])
WORKERS, STEP_SECONDS = 3, 0.1


class Noting(pl.LightningModule):
    """Notes the time, the rank, the step, the node and the process of each step."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(64, 64)

    def training_step(self, batch: torch.Tensor, batch_idx: int) -> torch.Tensor:
        time.sleep(STEP_SECONDS)
        return self.layer(batch).square().mean()

    def on_train_batch_end(self, *arguments: Any) -> None:
        noted = time.time(), self.global_rank, self.global_step, ray.util.get_node_ip_address(), os.getpid()
        with (FOLDER / "steps").open("a") as file:
            file.write(" ".join(map(str, noted)) + "\n")

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01)


def train() -> None:
    if SURVIVES:
        lost_after = timedelta(seconds=LOST_AFTER)
        strategy = lightning_gossip.ElasticGossipStrategy(period=8, min_replicas=1, lost_after=lost_after)
        report, last = lightning_gossip.RayReportCallback(), None
    else:
        strategy, report, last = RayDDPStrategy(), RayTrainReportCallback(), ray.train.get_checkpoint()
    trainer = pl.Trainer(
        accelerator="cpu",
        strategy=strategy,
        plugins=[RayLightningEnvironment()],
        callbacks=[report],
        max_epochs=1000,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    path = last and f"{last.path}/checkpoint.ckpt"
    prepare_trainer(trainer).fit(Noting(), DataLoader(torch.randn(WORKERS * EPOCH, 64)), ckpt_path=path)


if __name__ == "__main__":
    ray.init("auto")
    TorchTrainer(
        train,
        torch_config=lightning_gossip.RayReplicaConfig() if SURVIVES else None,
        scaling_config=ScalingConfig(num_workers=WORKERS, placement_strategy="SPREAD"),
        run_config=RunConfig(storage_path=str(FOLDER / "runs"), failure_config=FailureConfig(max_failures=10)),
    ).fit()
