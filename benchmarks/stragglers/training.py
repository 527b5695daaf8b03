"""One rank's epoch, with steps that sleep as if every rank had its own processor."""

import logging
import os
import time
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import lightning.pytorch as pl
import torch
from common.command_line import Nobody
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.shared.trainer import make_trainer
from lightning_gossip import DownpourStrategy, ElasticGossipStrategy

RANKS, STEP_SECONDS, SLOWDOWN = 4, 0.02, 3.0


class Sleeper(pl.LightningModule):
    """Sleeps for the seconds in its batch, times ``slowdown``. Nothing in it depends on the step count."""

    def __init__(self, slowdown: float) -> None:
        super().__init__()
        self.layer, self.slowdown = nn.Linear(64, 64), slowdown

    def training_step(self, batch: list[Tensor]) -> Tensor:
        inputs, seconds = batch
        time.sleep(self.slowdown * seconds.item())
        return self.layer(inputs).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters())


class WithStepHook(Sleeper):
    """Has a hook that reads the step count."""

    def on_train_batch_end(self, *args: Any) -> None:
        self.last_step = self.global_step


class Clock(pl.Callback):
    """Notes the start and the end of the epoch, by a clock that the processes of a host share."""

    def on_train_epoch_start(self, *args: Any) -> None:
        self.start = time.monotonic()

    def on_train_end(self, *args: Any) -> None:
        self.end = time.monotonic()


_gossip = partial(ElasticGossipStrategy, period=8, overlap=True, shared_memory=False)
_asynchronous, _downpour = partial(_gossip, asynchronous=True), partial(DownpourStrategy, reduction="mean")
SETUPS: dict[str, tuple[Callable[[], Any], type[Sleeper]]] = {
    "none": (partial(_gossip, peers=Nobody()), Sleeper),
    "ddp": (DDPStrategy, Sleeper),
    "gossip": (_gossip, Sleeper),
    "gossip-delayed": (partial(_gossip, delay=7), Sleeper),
    "asynchronous-hook": (_asynchronous, WithStepHook),
    "asynchronous-balanced": (partial(_asynchronous, load_balancing=True), WithStepHook),
    "downpour-hook": (_downpour, WithStepHook),
    "downpour-balanced": (partial(_downpour, load_balancing=True), WithStepHook),
}


def train(setup: str, condition: str, steps: int, seed: int) -> dict[str, float]:
    """Train an epoch of ``steps`` batches per rank. Return its start, its end, and the batches that this rank took."""
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    pl.seed_everything(seed, verbose=False)
    seconds = torch.full((RANKS * steps,), STEP_SECONDS)
    if condition == "stalls":
        seconds[::10] *= SLOWDOWN
    strategy, module = SETUPS[setup]
    model, clock = module(SLOWDOWN if condition == "straggler" and os.environ["RANK"] == "0" else 1.0), Clock()
    trainer = make_trainer(
        strategy=strategy(), devices=RANKS, max_epochs=1, use_distributed_sampler=True, callbacks=[clock]
    )
    trainer.fit(model, DataLoader(TensorDataset(torch.randn(len(seconds), 64), seconds), shuffle=True))
    batches = int(trainer.optimizers[0].state[model.layer.weight]["step"])  # a counting hook would change the default
    return {"start": clock.start, "end": clock.end, "batches": batches}
