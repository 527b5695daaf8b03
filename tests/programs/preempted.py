"""Train with DataLoader workers until SIGTERM arrives. Each rank creates a file once it trains."""

from pathlib import Path

import lightning.pytorch as pl
from lightning.pytorch.demos.boring_classes import BoringModel, RandomDataset
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy


class Model(BoringModel):
    def on_train_batch_end(self, outputs, *_):
        self.log("loss", outputs["loss"])
        if self.global_step == 3:
            Path(f"training_{self.global_rank}").touch()


if __name__ == "__main__":
    settings = {"max_epochs": -1, "limit_val_batches": 0, "logger": pl.loggers.CSVLogger("logs")}
    trainer = pl.Trainer(accelerator="cpu", devices=2, strategy=ElasticGossipStrategy(), **settings)
    trainer.fit(Model(), DataLoader(RandomDataset(32, 100_000), 16, num_workers=2))
