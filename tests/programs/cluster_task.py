"""A task of a scheduler: it trains until the file "enough" exists, and notes the time of each step in its folder."""

import argparse
import os
import signal
import time
from datetime import timedelta
from pathlib import Path

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy


class Noting(pl.LightningModule):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.weight = torch.nn.Parameter(torch.zeros(8))

    def training_step(self, batch, batch_idx):
        strategy, order = self.trainer.strategy, self.folder / f"kill_{self.global_rank}"
        with (self.folder / f"steps_{self.global_rank}").open("a") as file:
            print(
                time.time(), self.global_step, len(strategy.coordinator.members), os.environ["SLURM_JOB_ID"], file=file
            )
        if order.exists():
            order.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        self.trainer.should_stop = (self.folder / "enough").exists()
        time.sleep(0.05)
        return -(self.global_rank + 1) * self.weight.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)

    def on_fit_end(self):
        (self.folder / f"result_{self.global_rank}").write_text(str(self.weight.sum().item()))


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--devices", type=int, nargs="+", help="of each node")
    parser.add_argument("--min-replicas", type=int)
    parser.add_argument("--lost-after", type=float, default=3600)
    args = parser.parse_args()
    faults = {"min_replicas": args.min_replicas, "lost_after": timedelta(seconds=args.lost_after)}
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=args.devices[int(os.environ["SLURM_NODEID"])] if args.devices else 1,
        num_nodes=args.nodes,
        strategy=ElasticGossipStrategy(period=2, **faults if args.min_replicas else {}),
        max_epochs=1,
        default_root_dir=args.folder,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Noting(args.folder), DataLoader(range(60_000)))
