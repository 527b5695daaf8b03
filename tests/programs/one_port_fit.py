"""A training without ``num_nodes``, until the file "enough" exists: FOLDER STRATEGY [EPOCHS of 4 batches a rank]."""

import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

import lightning_gossip

folder, epochs = Path(sys.argv[1]), int(sys.argv[3]) if sys.argv[3:] else 0


class Drift(pl.LightningModule):
    """Each step adds rank + 1 to ``weight``. ``marked`` stays, and can be recognized in packets."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(10_000, dtype=torch.float64))
        self.marked = torch.nn.Parameter(torch.frombuffer(bytearray(b"WEIGHTS?" * 100), dtype=torch.float64))
        self.added = 0

    def training_step(self, batch, index):
        self.added += self.global_rank + 1
        if not epochs:
            (folder / f"training_{self.global_rank}").touch()
            while (folder / "pause").exists():
                time.sleep(0.1)
            time.sleep(0.1)
            self.trainer.should_stop = (folder / "enough").exists()
        return -(self.global_rank + 1) * self.weight.sum() + 0 * self.marked.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)

    def on_train_end(self):
        self.changes = [change.kind for change in self.trainer.strategy.changes]


trainer = pl.Trainer(
    accelerator="cpu",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    strategy=eval(f"lg.{sys.argv[2]}", {"lg": lightning_gossip, "timedelta": timedelta}),
    max_epochs=epochs or 1,
    callbacks=[ModelCheckpoint("checkpoints", save_last=True)],
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
loader = DataLoader(range(4 * trainer.world_size if epochs else 12_000))
trainer.fit(module := Drift(), loader, ckpt_path="last" if epochs > 1 else None)
result = {"weight": module.weight.detach(), "added": module.added, "changes": module.changes}
torch.save(result | {"nodes": trainer.num_nodes}, folder / f"result_{trainer.global_rank}.pt")
