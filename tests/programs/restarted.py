"""Typical training for `torchrun --max-restarts`: it resumes from its last checkpoint, if there is one."""

import argparse
import json
import os
import time
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch.utils.data import DataLoader, TensorDataset
from train import Blobs, Fault

import lightning_gossip
from lightning_gossip.monitoring.loggers import RankTensorBoardLogger


class StopAfterRejoin(Callback):
    """Slows the training down until a restarted rank has joined, and then stops it."""

    def __init__(self, out: Path, attempt: int) -> None:
        self.sign, self.attempt, self.began = out / "returned", attempt, time.monotonic()

    def on_train_batch_start(
        self, trainer: pl.Trainer, pl_module: pl.LightningModule, batch: Any, batch_idx: int
    ) -> None:
        if self.attempt > 0:
            self.sign.write_text(str(time.monotonic() - self.began))
            trainer.should_stop = True
        elif not self.sign.exists():
            time.sleep(0.1)


class AwaitRestart(Callback):
    """Keeps the first process of a rank from ending its training before torchrun restarts it."""

    def __init__(self, out: Path) -> None:
        mark = out / f"started_{os.environ['RANK']}"
        self.is_first = not mark.exists()
        mark.touch()

    def on_train_epoch_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        deadline = time.monotonic() + 100
        while self.is_first and trainer.current_epoch == 3 and not trainer.received_sigterm:
            assert time.monotonic() < deadline, "torchrun has not restarted this rank"
            time.sleep(0.05)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("out", type=Path)
    parser.add_argument("--strategy", default="ElasticGossip", help="a class, without the ending Strategy")
    parser.add_argument("--min-replicas", type=int)
    parser.add_argument("--fault", default="none:0:0", help="in the first attempt; kind:rank:batch, see train.py")
    parser.add_argument("--fail-after-fit", action="store_true", help="in the first attempt")
    parser.add_argument("--await-return", action="store_true")
    parser.add_argument("--await-restart", action="store_true")
    parser.add_argument("--log", action="store_true")
    args = parser.parse_args()

    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    kind, rank, batch = (args.fault if attempt == 0 else "none:0:0").split(":")
    pl.seed_everything(1, verbose=False)
    x = torch.randn(128, 8)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        strategy=getattr(lightning_gossip, f"{args.strategy}Strategy")(min_replicas=args.min_replicas),
        max_epochs=1000 if args.await_return else 4,
        logger=RankTensorBoardLogger(args.out, name="logs") if args.log else False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[
            ModelCheckpoint(args.out / "checkpoints", save_last=True),
            Fault(kind, int(rank), int(batch), args.out),
            *([AwaitRestart(args.out)] if args.await_restart else []),
            *([StopAfterRejoin(args.out, attempt)] if args.await_return else []),
        ],
    )
    module = Blobs()
    trainer.fit(module, DataLoader(TensorDataset(x, (x.sum(1) > 0).long()), 8, shuffle=True), ckpt_path="last")
    if args.fail_after_fit and attempt == 0:
        raise ValueError("boom after fit")
    result = {
        "attempt": attempt,
        "epochs": trainer.current_epoch,
        "log_dir": trainer.logger.log_dir if trainer.logger else None,
        "state": {name: value.flatten().tolist() for name, value in module.state_dict().items()},
    }
    (args.out / f"result_{trainer.global_rank}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
