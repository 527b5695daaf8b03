"""Store run folders with LightningCLI's ``config.yaml``: ``python tests/compatibility/write_configs.py NAME``.

``stored/configs_<NAME>.zip`` gets a folder for each run, with the saved configuration, which lists every argument, the
checkpoint of the first epoch, and the final model. Put the package that is to write them first on ``PYTHONPATH``.
"""

import contextlib
import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.cli import LightningCLI
from torch.utils.data import DataLoader

STORED = Path(__file__).with_name("stored")
VERSION = Path("lightning_logs", "version_0")
RUNS: dict[str, tuple[str, dict[str, Any]]] = {
    "elastic_gossip": ("ElasticGossipStrategy", {}),
    "gossip": ("GossipStrategy", {}),
    "local_sgd": ("LocalSGDStrategy", {"period": 5}),
    "diloco": ("DiLoCoStrategy", {}),
    "downpour": ("DownpourStrategy", {}),
    "balanced": ("ElasticGossipStrategy", {"load_balancing": True}),
}


class Regression(pl.LightningModule):
    """Each rank makes 16 steps in an epoch."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(3, 1, dtype=torch.float64)

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        return (self.layer(batch)[:, 0] - batch.sum(1)).square().mean()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.02, momentum=0.5)

    def train_dataloader(self) -> Any:
        return DataLoader(torch.arange(192, dtype=torch.float64).reshape(-1, 3).sin(), 2)

    def on_fit_end(self) -> None:
        if self.global_rank == 0:
            arguments = json.loads(json.dumps(self.trainer.strategy.hyperparameters))
            torch.save({"state": self.state_dict(), "arguments": arguments}, "end.pt")


def run(folder: Path, *arguments: str) -> dict[str, Any]:
    """Run ``fit`` in ``folder``; return the final model and the strategy's arguments."""
    with contextlib.chdir(folder):
        LightningCLI(Regression, args=["fit", *arguments], save_config_kwargs={"overwrite": True})
    return dict(torch.load(folder / "end.pt", weights_only=True))


def store(folder: Path, name: str, arguments: dict[str, Any]) -> None:
    saver = {"save_top_k": -1, "filename": "{epoch}"}
    trainer = {
        "accelerator": "cpu",
        "devices": 2,
        "max_epochs": 2,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "strategy": {"class_path": f"lightning_gossip.{name}", "init_args": {"start_method": "fork", **arguments}},
        "callbacks": [{"class_path": "lightning.pytorch.callbacks.ModelCheckpoint", "init_args": saver}],
    }
    folder.mkdir()
    run(folder, "--config", json.dumps({"seed_everything": 0, "trainer": trainer}))
    (folder / VERSION / "checkpoints" / "epoch=1.ckpt").unlink()
    shutil.rmtree(folder / VERSION / "checkpoints" / "epoch=1.ckpt.replicas")
    for number, events in enumerate(sorted((folder / VERSION).glob("events.*"))):
        events.rename(events.with_name(f"events.out.tfevents.{number}.host"))


if __name__ == "__main__":
    archive = STORED / f"configs_{sys.argv.pop(1)}"
    with TemporaryDirectory() as kept:
        for each, (class_name, given) in RUNS.items():
            store(Path(kept, each), class_name, given)
        shutil.make_archive(str(archive), "zip", kept)
