"""A training script with BatchNorm, a metric, a logger and a progress bar, for any dataset size and batch sizes."""

import time

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

from helpers.forked_fit import Recorder, recorded
from helpers.waiting import TIMEOUT
from lightning_gossip import LocalSGDStrategy


class Script(pl.LightningModule):
    """``sizes`` has the batch size of each rank, and ``steps`` sizes a OneCycleLR."""

    def __init__(self, samples, sizes, steps=None, sampler=None, pause=0.0, **loader):
        super().__init__()
        self.network, self.mean = nn.Sequential(nn.Linear(1, 2), nn.BatchNorm1d(2)), MeanMetric()
        self.samples, self.sizes, self.steps, self.pause = samples, sizes, steps, pause
        self.sampler, self.loader, self.trained, self.saved = sampler, loader, [], {}

    def train_dataloader(self):
        data = range(self.samples)
        order = {"sampler": self.sampler(data)} if self.sampler else {"shuffle": True}
        return DataLoader(data, self.sizes[self.global_rank], **order, **self.loader)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.01)
        if self.steps is None:
            return optimizer
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=self.steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    def training_step(self, batch, batch_idx):
        time.sleep(self.pause * self.global_rank)
        self.trained.append((self.current_epoch, batch.tolist()))
        loss = self.network(batch[:, None] / self.samples).square().mean()
        self.mean(loss)
        self.log("loss", self.mean, prog_bar=True)
        return loss

    def on_save_checkpoint(self, checkpoint):
        self.saved[checkpoint["global_step"]] = list(self.trained)

    def on_train_end(self):
        batches = getattr(self.trainer.strategy, "batches", None)
        recorded(self).update(trained=self.trained, saved=self.saved, steps=self.global_step)
        recorded(self)["balanced"] = batches is not None and batches.is_balanced
        recorded(self)["scheduled"] = [config.scheduler.last_epoch for config in self.trainer.lr_scheduler_configs]


def auto(**options):
    options = {"start_method": "fork", "timeout": TIMEOUT} | options
    return LocalSGDStrategy(period="auto", wire_dtype="auto", **options)


def trainer_for(folder, module, strategy=None, save_every=None, **options):
    pl.seed_everything(3, verbose=False)
    saving = ModelCheckpoint(folder, "{step}", every_n_train_steps=save_every, save_top_k=-1)
    options = {"max_epochs": 2, "log_every_n_steps": 1, "enable_model_summary": False} | options
    options |= {"callbacks": [saving, Recorder(folder)], "logger": CSVLogger(folder), "default_root_dir": folder}
    return pl.Trainer(accelerator="cpu", devices=len(module.sizes), strategy=strategy or auto(), **options)


def train(folder, module, strategy=None, ckpt_path=None, **options):
    """Return what each rank has recorded."""
    trainer_for(folder, module, strategy, **options).fit(module, ckpt_path=ckpt_path)
    return [torch.load(folder / f"rank_{rank}.pt", weights_only=False) for rank in range(len(module.sizes))]


def batches_of(ranks, epoch, until=None):
    """Return the sorted batches of all ranks in an epoch, or those before the checkpoint of the step ``until``."""
    lists = [rank["trained"] if until is None else rank["saved"][until] for rank in ranks]
    return sorted(batch for trained in lists for number, batch in trained if number == epoch)


def samples_in(batches):
    return sorted(sample for batch in batches for sample in batch)
