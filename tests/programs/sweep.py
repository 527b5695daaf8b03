"""Several fits in one script. Each argument names a fit of this file; rank 0 of each notes its end in a file."""

import os
import sys
from pathlib import Path

import lightning as L
import torch
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy


class Small(L.LightningModule):
    def __init__(self, name):
        super().__init__()
        self.name = name
        self.layer = torch.nn.Linear(4, 2)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def on_fit_end(self):
        if self.trainer.is_global_zero:
            with Path("fits").open("a") as file:
                print(self.name, self.layer.weight.sum().item(), file=file)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)


def fit(name, strategy, devices=2):
    L.seed_everything(0)
    trainer = L.Trainer(strategy=strategy, accelerator="cpu", devices=devices, max_epochs=1, barebones=True)
    trainer.fit(Small(name), DataLoader(torch.rand(16, 4), 2))


def gossip(**options):
    return ElasticGossipStrategy(alpha=0.1, **options)


for argument in sys.argv[1:]:
    match argument:
        case "ddp":
            fit(argument, "ddp")
        case "ddp_alone":
            fit(argument, "ddp", devices=1)
        case "popen" | "fork":
            fit(argument, gossip(start_method=argument))
        case "fork_once":
            if "LOCAL_RANK" not in os.environ:
                fit(argument, gossip(start_method="fork"))
        case "fork_with_own_port":
            fit(argument, gossip(start_method="fork", min_replicas=1))
        case _:
            raise ValueError(argument)
