"""One node's `fit`, with its seconds and bytes in each phase. A step changes all weights, and then sleeps."""

import gc
import importlib
import json
import os
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import psutil
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader

from benchmarks.scaling.cluster import hide_other_nodes
from benchmarks.shared.namespaces import INTERFACE
from lightning_gossip import (
    DiLoCoStrategy,
    DownpourStrategy,
    ElasticGossipStrategy,
    GossipMonitor,
    GossipStrategy,
    LocalSGDStrategy,
    RankTensorBoardLogger,
)

_ROUNDS = {"period": 8, "delay": 7, "wire_dtype": "int4"}

STRATEGIES: dict[str, Callable[..., Any]] = {
    "gossip": partial(ElasticGossipStrategy, shared_memory=False, **_ROUNDS),
    "ddp": DDPStrategy,
    "pull": partial(GossipStrategy, shared_memory=False, **_ROUNDS),
    "asynchronous": partial(ElasticGossipStrategy, period=8, wire_dtype="int4", asynchronous=True),
    "local-sgd": partial(LocalSGDStrategy, **_ROUNDS),
    "diloco": partial(DiLoCoStrategy, outer_lr=0.7, outer_momentum=0.9, fragments=1, **_ROUNDS),
    "downpour": partial(DownpourStrategy, n_push=8, n_pull=8, reduction="sum"),
    "blocking": partial(ElasticGossipStrategy, shared_memory=False, period=8, overlap=True),
}
MODELS = {"2.4MB": (9, 256), "17kB": (1, 64)}
"""The number and the width of the layers."""

PHASES = ("start", "steps", "validation", "end")


@dataclass(frozen=True, kw_only=True)
class Case:
    """The settings of a run, which identify its row.

    Attributes:
        elastic: whether the strategy has ``min_replicas``.
        logged: whether ``RankTensorBoardLogger`` and ``GossipMonitor`` are on.
        start: ``"seeded"``, ``"unseeded"``, or ``"resumed"`` from a checkpoint that only node 0 has.
        path: ``"open"`` ports, or ``lightning-gossip run`` with its ``"relay"`` or ``"direct"``.
        steps: the number of steps in each epoch.
    """

    strategy: str = "gossip"
    nodes: int
    elastic: bool = False
    logged: bool = False
    start: str = "seeded"
    path: str = "open"
    model: str = "2.4MB"
    epochs: int = 2
    steps: int = 24
    step_seconds: float = 1.0
    repeat: int = 0


class Meter:
    """Adds up seconds, and the bytes that this node's interface sends, by phase."""

    def __init__(self) -> None:
        self.totals: Counter[str] = Counter()
        self._inherited = psutil.Process().num_fds()  # two pipes for each earlier fork
        self._other_threads = threading.active_count() - 1  # a fork has one that watches its parent
        self._phase, self._since = "", {"seconds": 0.0}

    def enter(self, phase: str) -> None:
        process, sent = psutil.Process(), psutil.net_io_counters(pernic=True)[INTERFACE].bytes_sent
        now = {"seconds": time.monotonic(), "cpu": time.process_time(), "mb": sent / 1e6}
        if self._phase:
            self.totals.update({f"{self._phase}_{name}": now[name] - self._since[name] for name in now})
        threads = process.num_threads() - self._other_threads
        for name, count in (("threads", threads), ("files", process.num_fds() - self._inherited)):
            self.totals[name] = max(self.totals[name], count)
        self._phase, self._since = phase, now


class Paced(torch.optim.Optimizer):
    def step(self, closure: Callable[[], Any]) -> None:
        began, [group] = time.monotonic(), self.param_groups
        closure()
        noise = 1e-4 * torch.randn(len(group["params"][0]))
        for parameter in group["params"]:
            parameter.detach().add_(noise)
        time.sleep(max(0, began + group["seconds"] - time.monotonic()))


class Module(pl.LightningModule):
    def __init__(self, case: Case, enter: Callable[[str], None]) -> None:
        super().__init__()
        self.case, self.enter, (layers, width) = case, enter, MODELS[case.model]
        self.layers = torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(layers))

    def training_step(self, batch: Any) -> torch.Tensor:
        # DDP needs all gradients. The other strategies save the host's processors that work.
        used = self.parameters() if self.case.strategy == "ddp" else [self.layers[0].bias]
        return sum(parameter.sum() for parameter in used)

    def validation_step(self, batch: Any) -> None:
        self.log("val_loss", self.layers[0].bias.sum(), sync_dist=True, batch_size=1)

    def configure_optimizers(self) -> Paced:
        return Paced(self.parameters(), {"lr": 1.0, "seconds": self.case.step_seconds})

    def on_train_epoch_start(self) -> None:
        torch.manual_seed(self.global_rank + self.case.nodes * self.current_epoch)
        self.enter("steps")

    def on_validation_model_zero_grad(self) -> None:
        self.enter("validation")

    def on_train_epoch_end(self) -> None:
        self.enter("end")


def fit(case: Case, checkpoint: str | None = None) -> None:
    """Train in this node's directory, and write the measurements to the one above."""
    rank, meter = int(os.environ["RANK"]), Meter()
    torch.manual_seed(rank if case.start == "unseeded" else 0)
    module = Module(case, meter.enter)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=1,
        num_nodes=case.nodes,
        strategy=STRATEGIES[case.strategy](**({"min_replicas": 2} if case.elastic else {})),
        max_epochs=case.epochs + bool(checkpoint),
        logger=case.logged and RankTensorBoardLogger("logs"),
        callbacks=[ModelCheckpoint("saved", "{epoch}"), *[GossipMonitor()] * (case.logged and case.strategy != "ddp")],
        log_every_n_steps=8,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    _await_all_nodes(case.nodes)
    meter.enter("start")
    trainer.fit(module, *(DataLoader(torch.zeros(n * case.nodes)) for n in (case.steps, 2)), ckpt_path=checkpoint)
    meter.enter("")
    if case.elastic and len(trainer.strategy.members) < case.nodes:
        raise RuntimeError(f"the run has lost nodes: {trainer.strategy.changes}")
    Path(f"../result_{rank}").write_text(json.dumps(meter.totals))


def _await_all_nodes(nodes: int) -> None:
    """Keep the time for forks and imports out of the measurement."""
    with open("../ready", "a") as file:
        file.write(".")
    while os.path.getsize("../ready") < nodes:  # the benchmark ends a run that takes too long
        time.sleep(0.05)


def warm_up() -> None:
    """Train a step alone, so that the forks share what torch and Lightning import lazily."""
    options = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
    with tempfile.TemporaryDirectory() as folder:
        trainer = pl.Trainer(accelerator="cpu", max_epochs=1, default_root_dir=folder, **options)
        trainer.fit(Module(Case(nodes=1, step_seconds=0), lambda phase: None), [0], [0])
    importlib.import_module("torch.utils.tensorboard")
    gc.freeze()  # a collection in a fork would copy the memory of the imports


if __name__ == "__main__":  # a rank of `lightning-gossip run`
    hide_other_nodes()
    importlib.import_module("torch._dynamo")
    fit(Case(**json.loads(sys.argv[1])))
