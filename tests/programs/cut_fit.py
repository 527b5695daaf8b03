"""A training whose rank 1 asks the test for a network fault at each point, and waits until it has begun: STRATEGY."""

import os
import sys
import time
from itertools import count
from pathlib import Path

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

import lightning_gossip

rank, points = os.environ["RANK"], count()


def fault(*_):
    if rank == "1":
        (request := Path(f"fault_{next(points)}")).touch()
        while request.exists():
            time.sleep(0.005)


class Autoencoder(pl.LightningModule):
    on_fit_start = on_train_start = on_validation_start = on_save_checkpoint = on_train_end = fault

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(512, 512)

    def training_step(self, batch, index):
        if index % 2:
            fault()
        return (self.layer(batch) - batch).square().mean()

    def validation_step(self, batch, index):
        self.log("val_loss", (self.layer(batch) - batch).square().mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=5.0)


pl.seed_everything(0)
fault()
trainer = pl.Trainer(
    accelerator="cpu",
    strategy=eval(sys.argv[1], {"lg": lightning_gossip}),
    devices=1,
    max_epochs=3,
    callbacks=[ModelCheckpoint(f"checkpoints_{rank}", monitor="val_loss"), lightning_gossip.GossipMonitor(2)],
    logger=CSVLogger("logs"),
)
data = torch.randn(128, 512)
trainer.fit(module := Autoencoder(), DataLoader(data, 8), DataLoader(data, 64))
torch.save((module.state_dict(), float(trainer.callback_metrics["val_loss"])), f"result_{rank}.pt")
