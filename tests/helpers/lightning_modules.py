"""LightningModules that several test files train."""

import random
from typing import Any

import lightning.pytorch as pl
import numpy as np
import torch
from torch import Tensor, nn

from helpers.forked_fit import Linear, recorded


class Rich(pl.LightningModule):
    """BatchNorm, AdamW, and a schedule by steps."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(3, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 1)).double()

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, y = batch
        loss = nn.functional.mse_loss(self.layers(x).squeeze(1), y)
        self.log("train_loss", loss)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        x, y = batch
        self.log("val_loss", nn.functional.mse_loss(self.layers(x).squeeze(1), y), sync_dist=True)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, step_size=40, gamma=0.5)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Gan(pl.LightningModule):
    """Two optimizers under manual optimization, with two steps per batch."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.generator, self.discriminator = nn.Linear(2, 3), nn.Linear(3, 1)

    def training_step(self, batch: Any, batch_idx: int) -> None:
        real = batch[0].float()
        generator, discriminator = self.optimizers()
        for optimizer, sign in ((generator, 1.0), (discriminator, -1.0)):
            self.toggle_optimizer(optimizer)
            fake = self.generator(torch.randn(len(real), 2))
            loss = sign * (self.discriminator(real).mean() - self.discriminator(fake).mean())
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def configure_optimizers(self) -> Any:
        return [torch.optim.SGD(net.parameters(), lr=0.01) for net in (self.generator, self.discriminator)]


LR = 0.125
"""The learning rate of :class:`Slopes`."""


class Slopes(pl.LightningModule):
    """A weight whose gradient is the mean of a batch, and a frozen one."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(3, dtype=torch.float64))
        self.frozen = nn.Parameter(torch.full((3,), 0.1, dtype=torch.float64), requires_grad=False)
        self.updates = torch.zeros(3, dtype=torch.float64)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.updates -= LR * batch[0].mean(0).cpu()
        recorded(self)["updates"] = self.updates
        return (self.weight * batch[0].mean(0) + self.frozen).sum()

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if batch_idx == 0:  # `on_train_epoch_start` would see the consensus model
            self.note("began")

    def note(self, when: str) -> None:
        strategy = self.trainer.strategy
        replica = {"weight": self.weight.data.clone(), "step": strategy.step}
        counts = {name: n for name, n in vars(strategy.exchange.stats).items() if name in ("exchanges", "pushes")}
        recorded(self)[when, self.current_epoch] = replica | counts

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD([self.weight], LR)


class Noisy(Linear):
    """Dropout, momentum, a scheduler, and noise from every random generator."""

    def __init__(self) -> None:
        super().__init__()
        self.dropout = nn.Dropout(0.3)
        self.norm = nn.BatchNorm1d(3, dtype=torch.float64)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, y = batch
        noise = random.random() + float(np.random.random())
        return nn.functional.mse_loss(self.layer(self.dropout(self.norm(x))).squeeze(1), y + 0.01 * noise)

    def on_train_start(self) -> None:
        if self.trainer.current_epoch == 0:
            torch.manual_seed(100 + self.global_rank)
            random.seed(self.global_rank)
            np.random.seed(self.global_rank)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9), "interval": "step"}]
