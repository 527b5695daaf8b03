"""A training script with everything turned on, and readers for its output."""

import csv
from dataclasses import dataclass
from datetime import timedelta

import lightning.pytorch as pl
import torch
import torch.utils.tensorboard  # once, and not in every forked rank
from helpers.schemes import SCHEMES, strategy_of
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from preemption import PATIENCE, RANKS
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import SumMetric
from torchmetrics.classification import BinaryAUROC

import lightning_gossip

for scheme in SCHEMES.values():
    getattr(lightning_gossip, f"{scheme.kind}Strategy")  # imports it before the ranks are forked

BATCH_SIZE = 8
HELD_OUT = 48
"""Samples of an evaluation. Two and three ranks divide them without padding, so both get the same metrics."""


def dataset(size):
    features = torch.randn(size, 4, generator=torch.Generator().manual_seed(size))
    return TensorDataset(features, (features.sum(1) > 0).long(), torch.arange(size))


def held_out():
    return DataLoader(dataset(HELD_OUT), BATCH_SIZE)


class Classifier(pl.LightningModule):
    smoothing = 0.0

    def __init__(self, lr=0.05):
        super().__init__()
        self.save_hyperparameters()
        self.net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))
        self.auroc, self.samples = BinaryAUROC(), SumMetric()

    def on_train_epoch_start(self):
        self.smoothing = 0.1 / (1 + self.current_epoch)

    def training_step(self, batch, batch_idx):
        features, labels, indices = batch
        logits = self.net(features)
        loss = nn.functional.cross_entropy(logits, labels, label_smoothing=self.smoothing)
        self.auroc.update(logits.detach().softmax(1)[:, 1], labels)
        self.samples.update(len(labels))
        self.log("train_loss", loss, prog_bar=True)
        self.log("train_auroc", self.auroc, on_step=False, on_epoch=True, prog_bar=True)
        self.log("train_samples", self.samples, on_step=False, on_epoch=True)
        self.log("train_index", indices.double().mean(), on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def _evaluate(self, batch, stage):
        features, labels, indices = batch
        self.log(f"{stage}_loss", nn.functional.cross_entropy(self.net(features), labels), sync_dist=True)
        self.log(f"{stage}_indices", indices.float().sum(), reduce_fx="sum", sync_dist=True)

    def validation_step(self, batch, batch_idx):
        self._evaluate(batch, "val")

    def test_step(self, batch, batch_idx):
        self._evaluate(batch, "test")

    def predict_step(self, batch, batch_idx):
        return batch[2], self.net(batch[0]).argmax(1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.hparams.lr, momentum=0.5)


@dataclass(frozen=True)
class Script:
    """Trains, tests the best checkpoint, and predicts."""

    scheme: str = "local sgd, auto"
    load_balancing: bool | None = None
    size: int = 150
    drop_last: bool = False
    epochs: int = 3
    workers: int = 0

    def trainer(self, node, *callbacks, **options):
        pl.seed_everything(0, verbose=False)
        patience = timedelta(seconds=PATIENCE)
        arguments = {
            "min_replicas": 1,
            "timeout": patience,
            "lost_after": patience,
            "load_balancing": self.load_balancing,
        }
        if self.scheme == "local sgd, auto":
            arguments["wire_dtype"] = "auto"
        defaults = {
            "strategy": strategy_of(self.scheme, start_method="popen", **arguments),
            "logger": [CSVLogger(node.folder, "csv"), TensorBoardLogger(node.folder, "tensorboard")],
            "callbacks": [ModelCheckpoint(monitor="val_loss", save_last=True), EarlyStopping("val_loss", patience=9)],
            "max_epochs": self.epochs,
            "log_every_n_steps": 2,
            "default_root_dir": node.folder,
        }
        defaults["callbacks"] += callbacks
        node.trainer = pl.Trainer(accelerator="cpu", devices=RANKS, profiler=node, **defaults | options)
        return node.trainer

    def loader(self):
        workers = {"num_workers": self.workers, "persistent_workers": self.workers > 0}
        return DataLoader(dataset(self.size), BATCH_SIZE, shuffle=True, drop_last=self.drop_last, **workers)

    def __call__(self, node):
        trainer, model = self.trainer(node), Classifier()
        trainer.fit(model, self.loader(), held_out())
        saver = trainer.checkpoint_callback
        weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
        node.record("fitted", best=saver.best_model_path, last=saver.last_model_path, weights=weights)
        node.record("tested", **trainer.test(model, held_out(), ckpt_path="best")[0])
        predictions = trainer.predict(model, held_out())
        node.record("predicted", samples=torch.cat([indices for indices, _ in predictions]).tolist())


def logged(folder, name, by="epoch"):
    """Return the values of a metric in the run's only CSV file, each with its epoch or step."""
    [file] = folder.glob("csv/*/metrics.csv")
    return [(int(row[by]), float(row[name])) for row in csv.DictReader(file.read_text().splitlines()) if row.get(name)]
