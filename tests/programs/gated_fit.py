"""A training script with a logger, a progress bar and a loader's worker: STRATEGY. Files steer it as staged_rank.py."""

import os
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

import lightning_gossip
from lightning_gossip.trainer import start

start.START_TIMEOUT = timedelta(0)  # so that a test need not outwait two minutes
rank = os.environ["RANK"]


def phase(name):
    Path(f"{name}_{rank}").touch()
    while Path(f"hold_{name}_{rank}").exists():
        time.sleep(0.1)
    if (failure := Path(f"fail_{name}_{rank}")).exists():
        failure.unlink()
        raise MemoryError
    if (terminate := Path(f"terminate_{name}_{rank}")).exists():
        terminate.unlink()
        os.kill(os.getpid(), signal.SIGTERM)


class Regression(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        if self.global_step >= 3:
            phase("train")
            self.trainer.should_stop = Path("enough").exists()
        time.sleep(0.2)
        self.log("loss", loss := (self.layer(batch) - batch).square().mean(), prog_bar=True)
        print("step", self.global_step)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


phase("load")
trainer = pl.Trainer(
    accelerator="cpu",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    strategy=eval(sys.argv[1], {"lg": lightning_gossip, "timedelta": timedelta}),
    max_epochs=1,
    callbacks=[ModelCheckpoint("checkpoints", save_last=True, save_on_exception=True)],
    logger=CSVLogger("logs"),
)
loader = DataLoader(torch.linspace(0, 1, 10_007)[:, None], num_workers=1, multiprocessing_context="fork")
try:
    trainer.fit(module := Regression(), loader)
finally:
    phase("exit")
phase("export")
torch.save(module.layer.weight.item(), f"exported_{rank}")
