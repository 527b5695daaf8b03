"""Fits that lose ranks: faults at a point of the training, and what the other ranks record."""

import os
import signal
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import Callback
from torch.utils.data import DataLoader

from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.waiting import LOST_AFTER, TIMEOUT
from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.trainer.checkpoints import files

STEPS = 6  # per epoch of four ranks


def surviving(
    min_replicas: int = 1, lost_after: float = LOST_AFTER.total_seconds(), **options: Any
) -> ElasticGossipStrategy:
    options = {"start_method": "fork", "timeout": TIMEOUT, **options}
    return ElasticGossipStrategy(min_replicas=min_replicas, lost_after=timedelta(seconds=lost_after), **options)


class Fault(Callback):
    """Applies a fault to some ranks at one point of a training, and records the effect on the others.

    Args:
        ranks: the affected ranks.
        hook: the callback hook in which the fault happens.
        epoch, batch: when it happens; None for the first call of the hook in that epoch.
        act: the fault; SIGKILL by default.
    """

    def __init__(
        self, *ranks: int, hook: str, epoch: int = 1, batch: int | None = None, act: Callable[[], None] | None = None
    ) -> None:
        self.ranks, self.epoch, self.batch = ranks, epoch, batch
        self.act = act or (lambda: os.kill(os.getpid(), signal.SIGKILL))
        self.done = False
        setattr(self, hook, self._hook)

    def _hook(self, trainer: pl.Trainer, *arguments: Any, **named: Any) -> None:
        here = trainer.current_epoch == self.epoch and not trainer.sanity_checking
        if here and not self.done and (self.batch is None or arguments[-1] == self.batch):
            self.done = True
            if trainer.global_rank in self.ranks:
                self.act()


class History(Recorder):
    """Records the active ranks of every epoch, and this rank's number of steps."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.seen |= {"members": [], "steps": [], "zero": [], "losses": []}

    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        strategy: Any = trainer.strategy
        self.seen["members"].append(strategy.members)
        self.seen["zero"].append(trainer.is_global_zero)
        self.seen["steps"].append(trainer.global_step)
        self.seen["changes"] = [str(change) for change in strategy.changes]
        if "val_loss" in trainer.callback_metrics:
            self.seen["losses"].append(float(trainer.callback_metrics["val_loss"]))


def run(folder: Path, *callbacks: Callback, lost: tuple[int, ...], strategy: Any = None, **options: Any) -> list[Any]:
    """Train four ranks for four epochs; return the records of the ranks that were not lost."""
    options = {"max_epochs": 4, "train": DataLoader(regression(96), 4), "val": DataLoader(regression(), 4), **options}
    history = History(folder)
    for rank in lost:
        torch.save(None, folder / f"rank_{rank}.pt")
    strategy = strategy or surviving()
    seen = fit(
        folder, options.pop("module", Linear()), strategy, devices=4, callbacks=callbacks, recorder=history, **options
    )
    return [ranks for rank, ranks in enumerate(seen) if rank not in lost]


def check(survivors: list[Any], left: tuple[int, ...], at_once: bool = True) -> None:
    """Check that no step was lost, that all ranks agree on members and metrics, and that the data was split again."""
    assert len(survivors) == len(left)
    for rank, seen in zip(left, survivors, strict=True):
        assert seen["members"][0] == (0, 1, 2, 3)
        assert seen["members"][1:] == [left] * 3 or not at_once
        assert seen["members"][-1] == left
        batches = -(-24 // len(left))  # of 4 rows, for each rank; the data has 96 rows
        assert seen["steps"] == [STEPS, 2 * STEPS, 2 * STEPS + batches, 2 * STEPS + 2 * batches]
        assert seen["zero"][-1] == (rank == left[0])
        assert seen["losses"] == survivors[0]["losses"]
        torch.testing.assert_close(seen["state"], survivors[0]["state"], rtol=0, atol=0)
    assert survivors[0]["losses"][-1] < survivors[0]["losses"][0]


class KilledWhileItWrites(files.AtomicCheckpointIO):
    """Kills the lowest rank while it writes the checkpoint file."""

    def save_checkpoint(self, checkpoint: Any, path: Any, storage_options: Any = None) -> None:
        if str(path).endswith("epoch=1.ckpt") and os.environ["LOCAL_RANK"] == "0":
            os.kill(os.getpid(), signal.SIGKILL)
        super().save_checkpoint(checkpoint, path, storage_options)


def stop_for(seconds: float) -> Callable[[], None]:
    """Stop this process with SIGSTOP, and let another process continue it."""

    def act() -> None:
        pid = os.getpid()
        if os.fork() == 0:
            time.sleep(seconds)
            os.kill(pid, signal.SIGCONT)
            os._exit(0)
        os.kill(pid, signal.SIGSTOP)

    return act


class Pace(Callback):
    """Makes each step take a given time."""

    def __init__(self, seconds: float = 0.05) -> None:
        self.seconds = seconds

    def on_train_batch_start(self, *args: Any) -> None:
        time.sleep(self.seconds)


class OnceOnly(Fault):
    """A fault that affects only the first process of a rank."""

    def _hook(self, trainer: pl.Trainer, *arguments: Any, **named: Any) -> None:
        strategy: Any = trainer.strategy
        if strategy.coordinator.incarnation == 0:
            super()._hook(trainer, *arguments, **named)
