"""Keep training when a rank fails. Run it with `python fault_tolerance.py`.

The last rank crashes at step 50. The others continue, and the rank is restarted and rejoins with a live rank's state.
"""

import argparse
import os
import time
from datetime import timedelta

import lightning as L
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_gossip import ElasticGossipStrategy


class Regression(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 1)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        x, y = batch
        return nn.functional.mse_loss(self.layer(x), y)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01)


class SimulatedFailure(L.Callback):
    """Crashes the last rank once. Leave this callback out of your own script."""

    def on_train_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        self.will_crash = trainer.global_step == 0 and 0 < trainer.global_rank == trainer.world_size - 1

    def on_train_batch_start(self, trainer: L.Trainer, *_: object) -> None:
        if self.will_crash and trainer.global_step == 50:
            os._exit(1)
        if trainer.strategy.lost > trainer.strategy.joined:
            time.sleep(0.2)  # otherwise this tiny run would finish before the new process has imported torch


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=os.environ.get("LOCAL_WORLD_SIZE", 3), help="ranks per node")
    args = parser.parse_args()

    L.seed_everything(0)  # all ranks must create the same dataset
    x = torch.randn(16384, 8)
    y = x.sum(1, keepdim=True)
    model = Regression()
    trainer = L.Trainer(
        # Continue as long as one replica is alive, and restart each failed rank up to three times.
        # A rank that hangs for ten minutes counts as failed too.
        strategy=ElasticGossipStrategy(
            period=8, min_replicas=1, restarts=3, progress_timeout=timedelta(minutes=10), replicas_per_node=args.devices
        ),
        accelerator="cuda" if torch.cuda.device_count() else "cpu",  # on a Mac, "auto" would pick MPS
        max_steps=1000,
        callbacks=[SimulatedFailure()],
    )
    trainer.fit(model, DataLoader(TensorDataset(x, y), batch_size=16, shuffle=True))
    loss = nn.functional.mse_loss(model.layer(x), y)
    trainer.print(f"finished with ranks {sorted(trainer.strategy.members)}, loss: {loss.item():.4f}")
