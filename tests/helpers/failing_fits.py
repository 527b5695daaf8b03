"""Fits on nodes with their own directories, in which a hook plants a fault."""

import os
import signal

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

from helpers.forked_fit import Linear, regression
from helpers.schemes import strategy_of
from helpers.waiting import TIMEOUT

STEPS = 6
"""The steps of an epoch, after each of which there is a validation and a checkpoint."""


class Normalized(Linear):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Sequential(torch.nn.BatchNorm1d(3, dtype=torch.float64), self.layer)
        self.mean, self.first = MeanMetric(), None

    def on_train_start(self):
        self.first = self.global_step

    def training_step(self, batch, batch_idx):
        self.mean((loss := super().training_step(batch, batch_idx)).detach())
        self.log("loss", self.mean, on_step=False, on_epoch=True)
        return loss


def at(step, action, hook="on_train_batch_end", ranks=(0,)):
    """Return a callback that calls ``action`` with the Trainer in ``hook``, at one step."""

    def call(self, trainer, *_, **__):
        if trainer.global_step == step and trainer.global_rank in ranks:
            action(trainer)

    return type("Fault", (pl.Callback,), {hook: call})()


def spike(*_):
    raise ValueError("the loss has spiked")


def preempt(*_):
    signal.raise_signal(signal.SIGTERM)


def preempt_at_once(trainer):
    """Raise SIGTERM, and use up the time in which the ranks could go on to a common step."""
    preempt()
    trainer.strategy.running.failure.stop_alone()


def fitting(*callbacks, scheme="elastic", options=(), saving=(), workers=0, module=Normalized, path="last", **settings):
    """Return the body of a rank for `run_nodes`."""

    def body(rank):
        pl.seed_everything(0, verbose=False)
        trainer = pl.Trainer(
            devices=int(os.environ["LOCAL_WORLD_SIZE"]),
            num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
            strategy=strategy_of(scheme, start_method="popen", timeout=TIMEOUT, **dict(options)),
            logger=CSVLogger(os.getcwd()),
            callbacks=[*callbacks, ModelCheckpoint("saved", save_last=True, **dict(saving))],
            enable_model_summary=False,
            **{"accelerator": "cpu", "max_epochs": 2, "enable_progress_bar": False} | settings,
        )
        data = DataLoader(regression(4 * STEPS * int(os.environ["WORLD_SIZE"])), 4, num_workers=workers)
        trainer.fit(model := module(), data, DataLoader(regression(24), 4), ckpt_path=path)
        ended = {"first": model.first, "state": model.state_dict(), "members": trainer.strategy.members}
        return ended | {"last": trainer.global_step, "loss": float(trainer.callback_metrics.get("val_loss", "nan"))}

    return body


def common_stops(folder):
    return sorted(folder.rglob("last-signal-*.ckpt"))


def emergencies(folder):
    return sorted(folder.rglob("*emergency-*"))
