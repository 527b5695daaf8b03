"""One run of :mod:`.two_nodes`: a ``fit`` of AlexNet for a given time, on nodes that are network namespaces."""

from __future__ import annotations

import logging
import math
import multiprocessing
import os
import tempfile
import time
import warnings
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.from_scratch.simulation import LR_WARMUP
from benchmarks.from_scratch.tasks import TASKS
from benchmarks.shared.ddp_hooks import power_sgd
from benchmarks.shared.namespaces import ENVIRONMENT, Network
from benchmarks.shared.ranks import environment, watch
from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, GossipStrategy, NotFinite, RunStopped

TASK = TASKS["alexnet"]
HELD_OUT, POINTS = 5000, 4
TIMEOUT = timedelta(minutes=2)
LINKS = {"loopback": "Loopback", "1000": "1 Gbit/s", "100": "100 Mbit/s"}

# Two real nodes share no memory.
_GOSSIP = {"period": 8, "delay": 3, "wire_dtype": "int4", "orthogonalize": True, "shared_memory": False}
_DOWNPOUR = {"n_push": 16, "n_pull": 16, "reduction": "mean", "orthogonalize": True, "load_balancing": True}
METHODS: dict[str, tuple[str, Callable[[], Any]]] = {
    "alone": ("one node", lambda: "auto"),
    "alone-orthogonalized": (
        "one node, orthogonalize=True",
        partial(ElasticGossipStrategy, period=8, orthogonalize=True),
    ),
    "ddp": ("DDP", partial(DDPStrategy, process_group_backend="gloo", timeout=TIMEOUT, gradient_as_bucket_view=True)),
    "power-sgd": ("DDP with PowerSGD, rank 4", partial(power_sgd, 4, start=2, timeout=TIMEOUT)),
    "elastic": ("elastic gossip", partial(ElasticGossipStrategy, **_GOSSIP)),
    "pull": ("gossiping SGD", partial(GossipStrategy, variant="pull", **_GOSSIP)),
    "downpour": ("Downpour", partial(DownpourStrategy, **_DOWNPOUR)),
}
"""The label of each method, and a function that returns its strategy."""

ALONE = ("alone", "alone-orthogonalized")


@dataclass(frozen=True)
class TimedRun:
    """The settings of a run, which identify its rows.

    Attributes:
        method: a key of ``METHODS``.
        link: a key of ``LINKS``; empty for a single node.
        budget: seconds of training.
        lr: the peak learning rate of SGD with a momentum of 0.9.
        seed: of the initial weights and the order of the samples.
    """

    method: str
    link: str
    budget: float
    lr: float
    seed: int


class Classifier(pl.LightningModule):
    """Lets the learning rate follow the clock, and keeps a copy of the weights at regular times."""

    def __init__(self, run: TimedRun) -> None:
        super().__init__()
        self.network, self.run = TASK.model(), run
        self.points: list[dict[str, Any]] = []
        self.created = self.began = time.monotonic()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), self.run.lr, momentum=0.9, fused=True)

    def on_train_start(self) -> None:
        self.began = time.monotonic()

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        progress = torch.tensor(min(1.0, (time.monotonic() - self.began) / self.run.budget))
        if isinstance(self.trainer.strategy.model, DistributedDataParallel):  # its ranks need equal rates
            torch.distributed.broadcast(progress, 0)
        factor = min(progress / LR_WARMUP, 0.5 + 0.5 * torch.cos(math.pi * progress))
        self.trainer.optimizers[0].param_groups[0]["lr"] = self.run.lr * float(factor)
        if len(self.points) + 1 <= min(progress * POINTS, POINTS - 1):
            self.add_point()
        return TASK.loss(self.network, *batch)

    def add_point(self) -> None:
        weights = {name: value.clone() for name, value in self.network.state_dict().items()}
        self.points.append({"seconds": time.monotonic() - self.created, "steps": self.global_step, "weights": weights})


def measure(run: TimedRun, data_dir: Path | None) -> list[dict[str, float]]:
    """Train, and return the points of the curve. The last one is the model that ``fit`` returns.

    Raises:
        RuntimeError: if a rank failed.
        NetworkUnavailable: if namespaces cannot be created.
    """
    torch.set_num_threads(1)
    TASK.data(data_dir)  # once, for all forks
    fork, nodes = multiprocessing.get_context("fork"), 1 if run.method in ALONE else 2
    with tempfile.TemporaryDirectory() as name:
        files = [Path(name, f"{rank}.pt") for rank in range(nodes)]
        with Network(2) as network:
            network.set_rate(float(run.link) if run.link.isdigit() else 0)
            ranks = [
                fork.Process(target=_rank, args=(run, data_dir, network, k, files), daemon=True) for k in range(nodes)
            ]
            for process in ranks:
                process.start()
            watch(lambda: [process.exitcode for process in ranks], run.budget + TIMEOUT.total_seconds())
        with ProcessPoolExecutor(2, fork) as pool:
            return list(pool.map(partial(_evaluate, files, data_dir), range(POINTS), timeout=600))


def _rank(run: TimedRun, data_dir: Path | None, network: Network, rank: int, files: list[Path]) -> None:
    place = 0 if run.link == "loopback" else rank
    network.enter(place)
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[rank % len(cores)]})  # Downpour's server inherits the core of the first node
    torch.set_flush_denormal(True)
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    if len(files) > 1:
        os.environ |= ENVIRONMENT | environment(rank, len(files), 1, network.address(0), 29500)
        os.environ["TORCHELASTIC_RUN_ID"] = "two-nodes"
    pl.seed_everything(run.seed, verbose=False)
    loader = DataLoader(TensorDataset(*TASK.data(data_dir)[0]), TASK.batch_size, shuffle=True)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=1,
        num_nodes=len(files),
        strategy=METHODS[run.method][1](),
        max_epochs=-1,
        max_time=timedelta(seconds=run.budget),
        default_root_dir=files[rank].parent,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Classifier(run)
    try:
        trainer.fit(module, loader)
    except (NotFinite, RunStopped):  # a result of tuning, as a NaN is under DDP
        for parameter in module.parameters():
            parameter.detach().fill_(math.nan)
    while len(module.points) < POINTS:
        module.add_point()
    torch.save(module.points, files[rank])


@torch.no_grad()
def _evaluate(files: list[Path], data_dir: Path | None, index: int) -> dict[str, float]:
    """Evaluate the mean of the replicas at one point. Its time is that of the later rank."""
    points = [torch.load(file, weights_only=True)[index] for file in files]
    model = TASK.model().eval()
    model.load_state_dict({name: sum(p["weights"][name] for p in points) / len(points) for name in model.state_dict()})
    images, labels = (tensor[:: len(tensor) // HELD_OUT] for tensor in TASK.data(data_dir)[1])
    logits = torch.cat([model(batch) for batch in images.split(250)])
    return {
        "point": index + 1,
        "seconds": max(point["seconds"] for point in points),
        "steps": sum(point["steps"] for point in points),
        "loss": TASK.criterion(logits, labels).nan_to_num(math.inf, math.inf).item(),
        "accuracy": (logits.argmax(1) == labels).float().mean().item(),
    }
