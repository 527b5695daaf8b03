"""A program of a known kind that runs under DDP and under this package, and records what each rank does."""

import time

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import Logger
from torch.utils.data import DataLoader, IterableDataset

from helpers.forked_fit import Linear, Recorder, recorded, regression
from helpers.load_balancing import Numbered


class Steps(Logger):
    """Keeps the step of every logged value."""

    name, version = "steps", 0

    def __init__(self):
        super().__init__()
        self.seen = []

    def log_hyperparams(self, *args, **kwargs):
        pass

    def log_metrics(self, metrics, step=None):
        self.seen += [(name, step) for name in metrics if name != "epoch"]


def weights(module):
    return torch.cat([parameter.detach().flatten() for parameter in module.parameters()]).tolist()


class Program(Linear):
    """Three epochs of 40 batches with a cosine schedule, unless a subclass says otherwise."""

    rows, loader, trainer_options, strategy_options = 80, {}, {"max_epochs": 3}, {}

    def __init__(self, pauses=(0, 0)):
        super().__init__()
        self.pauses, self.lr = pauses, 0.02

    def callbacks(self, folder):
        return [ModelCheckpoint(folder, "{step}", save_top_k=-1)]

    def train_dataloader(self):
        return DataLoader(Numbered(self.rows), 2, shuffle=True, **self.loader)

    def val_dataloader(self):
        return DataLoader(regression(8), 4)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=self.lr)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    def training_step(self, batch, batch_idx):
        time.sleep(self.pauses[self.global_rank])
        recorded(self).setdefault("rows", []).extend(batch[2].tolist())
        recorded(self).setdefault("rates", []).append(self.trainer.optimizers[0].param_groups[0]["lr"])
        self.log("loss", loss := super().training_step(batch[:2], 0))
        return loss

    def on_validation_epoch_end(self):
        recorded(self).setdefault("validated", []).append(self.global_step)
        recorded(self)["validated model"] = weights(self)

    def on_train_end(self):
        recorded(self).update(steps=self.global_step, logged=self.logger.seen)


class Stream(IterableDataset):
    def __init__(self, rank, rows):
        self.rank, self.rows = rank, rows

    def __iter__(self):
        data = Numbered(80)
        return (data[(2 * index + self.rank) % 80] for index in range(self.rows))


def run(folder, module, strategy, ckpt_path=None):
    """Return what each rank has recorded."""
    folder.mkdir()
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    options = {"log_every_n_steps": 10, "default_root_dir": folder} | quiet | module.trainer_options
    callbacks = [*module.callbacks(folder), Recorder(folder)]
    trainer = pl.Trainer(
        accelerator="cpu", devices=2, strategy=strategy, logger=Steps(), callbacks=callbacks, **options
    )
    trainer.fit(module, ckpt_path=ckpt_path)
    return [torch.load(folder / f"rank_{rank}.pt", weights_only=False) for rank in range(2)]
