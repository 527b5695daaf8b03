"""Train a classifier with Downpour SGD: workers push updates to a parameter server, and never wait for each other.

Run it with `python minimal_downpour.py`, then see each rank's curves with `tensorboard --logdir logs`.
"""

import argparse
import os

import lightning as L
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_gossip import DownpourStrategy, GossipMonitor, RankTensorBoardLogger


class Classifier(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.network = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 2))

    def training_step(self, batch: list[Tensor]) -> Tensor:
        x, y = batch
        loss = nn.functional.cross_entropy(self.network(x), y)
        self.log("train_loss", loss, prog_bar=True)
        return loss

    def validation_step(self, batch: list[Tensor]) -> None:  # runs on the server's parameters
        x, y = batch
        self.log("val_accuracy", (self.network(x).argmax(1) == y).float().mean(), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.2)


def make_dataset(samples: int) -> TensorDataset:
    x = torch.randn(samples, 8)
    return TensorDataset(x, (x.sum(1) > 0).long())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=os.environ.get("LOCAL_WORLD_SIZE", 2), help="ranks per node")
    args = parser.parse_args()

    L.seed_everything(0)  # all ranks must create the same dataset
    train_loader = DataLoader(make_dataset(2048), batch_size=32, shuffle=True)
    val_loader = DataLoader(make_dataset(512), batch_size=128)
    trainer = L.Trainer(
        # The strategy starts the server. Every 4 steps, a worker pushes its update and pulls the parameters.
        # With "mean", the server averages the workers' updates, so the learning rate is the same as with DDP.
        strategy=DownpourStrategy(n_push=4, n_pull=4, replicas_per_node=args.devices),
        accelerator="cuda" if torch.cuda.device_count() else "cpu",  # on a Mac, "auto" would pick MPS
        max_epochs=3,
        logger=RankTensorBoardLogger("logs", name="minimal_downpour"),
        callbacks=[GossipMonitor(every_n_steps=8)],  # logs communication statistics
        log_every_n_steps=8,
    )
    trainer.fit(Classifier(), train_loader, val_loader)
    trainer.print(f"validation accuracy: {trainer.callback_metrics['val_accuracy']:.3f}")
