"""One run of the example's model on text: losses of the consensus model and of the replicas, and bytes sent."""

from __future__ import annotations

import argparse
import copy
import os
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from common.language_model import SIZES, LanguageModel
from common.text_data import CACHE, TextData
from lightning.fabric.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.callbacks import Callback
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.trainer import make_trainer, quieten
from benchmarks.text import links
from benchmarks.text.schemes import ROWS, Choice, Row, chosen

MINUTES = 60.0
"""Time limit of a run."""
EVERY = 50
"""Updates between two measurements of the consensus model; the replicas are measured when training ends."""
WINDOWS = 256
"""Measured windows of held-out text: the same for all runs, evenly spread over the validation part."""
VALIDATED = 200
"""Updates between two validations, for rows that have them."""
TEXT_BYTES = 8 * 2**20
"""Maximum size of the text from the standard library: enough that no rank sees a window twice."""


@dataclass(frozen=True)
class Setting:
    """The options shared by all rows of a comparison.

    Args:
        model: a key of the example's ``SIZES``.
        steps: updates.
        batch: windows per update, over all ranks: the amount of text does not depend on the number of ranks.
        context: bytes of a window.
        seed: the random seed of the order of text, of the peers, and of random initial weights.
        after: number of DDP updates that made the initial weights; 0: the initial weights are random.
        first_seed: the random seed of the run that made the initial weights.
    """

    model: str
    steps: int
    batch: int
    context: int
    seed: int
    after: int = 0
    first_seed: int = 0

    def key(self, row: Row, choice: Choice) -> dict[str, Any]:
        """Return the columns that identify a run."""
        return {"id": row.id, "ranks": row.ranks, **asdict(self), **asdict(choice)}

    @property
    def before(self) -> Setting:
        """The setting of the run that made the initial weights."""
        return replace(self, steps=self.after, after=0, seed=self.first_seed, first_seed=0)

    def weights(self, choice: Choice) -> Path:
        """Return the file with DDP's weights after a run from random ones."""
        columns = (*asdict(self).values(), choice.lr)
        return CACHE / f"text-weights-{'-'.join(map(str, columns))}.pt"

    def data(self) -> TextData:
        """Return the text; each rank reads its own part, in another order than in the run before."""
        order = self.seed + self.after
        options = argparse.Namespace(
            data_dir=None, text_bytes=TEXT_BYTES, batch_size=self.batch, data_shares="contiguous", seed=order
        )
        return TextData(options, self.context)


@dataclass
class Point:
    """A measurement during a run.

    Attributes:
        updates: so far.
        loss: the loss of the consensus model, in nats per byte.
        replicas: losses of all, or none.
        distance: consensus distance, relative.
        mb_sent: the mean megabytes that a rank has sent so far.
    """

    updates: int
    loss: float
    replicas: list[float]
    distance: float
    mb_sent: float


class Watch(Callback):
    """Regularly measures the consensus model and the replicas; all ranks take part.

    Args:
        row: the trained row.
        data: with the held-out text.
    """

    def __init__(self, row: Row, data: TextData) -> None:
        self.row, self.data = row, data
        self.points: list[Point] = []
        self.cpu_seconds = 0.0  # of training, this rank's, all threads
        self._begin = 0.0

    def on_train_start(self, trainer: pl.Trainer, pl_module: Any) -> None:
        self._held_out = measured_windows(self.data)
        self._consensus = copy.deepcopy(pl_module.network)
        self._look(trainer, pl_module.network, replicas=False)
        self._begin = time.process_time()

    def on_train_batch_end(self, trainer: pl.Trainer, pl_module: Any, *args: Any) -> None:
        updates = trainer.global_step
        if updates % EVERY == 0:
            self.cpu_seconds += time.process_time() - self._begin
            self._look(trainer, pl_module.network, replicas=updates == trainer.max_steps)
            self._begin = time.process_time()

    @torch.no_grad()
    def _look(self, trainer: pl.Trainer, network: nn.Module, replicas: bool) -> None:
        rank, ranks = dist.get_rank(), dist.get_world_size()
        own = parameters_to_vector(network.parameters())
        mean = own.clone()
        dist.all_reduce(mean)
        mean /= ranks
        every = [0.0] * ranks if replicas else []
        if replicas:
            dist.all_gather_object(every, summed_loss(network, self._held_out) / WINDOWS)
        vector_to_parameters(mean, self._consensus.parameters())
        sums = torch.tensor([
            (own - mean).double().square().sum().item(),
            summed_loss(self._consensus, self._held_out[rank::ranks]),
            links.bytes_sent(self.row, trainer, own.numel() * own.element_size()),
        ], dtype=torch.float64)  # fmt: skip
        dist.all_reduce(sums)
        square, loss, sent = sums.tolist()
        distance = (square / ranks) ** 0.5 / mean.double().norm().item()
        self.points.append(Point(trainer.global_step, loss / WINDOWS, every, distance, sent / ranks / 1e6))


def measured_windows(data: TextData) -> Tensor:
    """Return the held-out text on which losses are measured; shape ``(WINDOWS, context + 1)``, uint8."""
    held_out, context = data.split.validation, data.context
    chosen = held_out[torch.linspace(0, len(held_out) - 1, WINDOWS).long()]
    text = [torch.from_numpy(data.data[b * context : (b + 1) * context + 1].copy()) for b in chosen.tolist()]
    return torch.stack(text)


def summed_loss(network: nn.Module, windows: Tensor) -> float:
    """Return the sum over windows of their mean losses; shape ``(windows, context + 1)``, uint8."""
    total = 0.0
    for some in windows.long().split(64):
        total += cross_entropy(network(some[:, :-1]).flatten(0, 1), some[:, 1:].flatten()).item() * len(some)
    return total


def train(row: Row, choice: Choice, setting: Setting, report: Callable[[dict[str, Any], list[Point]], None]) -> None:
    """Train on this rank, which torchrun's environment defines. Rank 0 calls ``report`` with results and the curve."""
    quieten()
    torch.set_num_threads(1)
    pl.seed_everything(setting.seed, verbose=False)
    size = SIZES[setting.model]
    model, data = LanguageModel(size, choice.lr, choice.momentum), setting.data()
    if setting.after:
        model.network.load_state_dict(torch.load(setting.before.weights(chosen("ddp", setting.model, after=0))))
    watch = Watch(row, data)
    trainer = make_trainer(
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        strategy=row.strategy(setting.seed, choice),
        plugins=[TorchElasticEnvironment()],
        max_steps=setting.steps,
        limit_val_batches=int(row.validates),
        check_val_every_n_epoch=None,
        val_check_interval=VALIDATED,
        callbacks=[watch],
    )
    begin = time.perf_counter()
    trainer.fit(model, data)
    seconds = time.perf_counter() - begin
    if dist.get_rank() == 0:
        last = watch.points[-1]
        figures = {
            "loss": last.loss,
            "replica_mean": sum(last.replicas) / len(last.replicas),
            "replica_min": min(last.replicas),
            "replica_max": max(last.replicas),
            "distance": last.distance,
            "mb_sent": last.mb_sent,
            "cpu_ms": 1e3 * watch.cpu_seconds / setting.steps,
            "seconds": seconds,
        }
        report(figures, watch.points)
        if row.scheme == "ddp" and not setting.after:
            kept = setting.weights(choice)
            torch.save(model.network.state_dict(), temporary := kept.with_suffix(f".{os.getpid()}"))
            os.replace(temporary, kept)
    dist.barrier()


def make_weights(setting: Setting, out: Path) -> None:
    """Train the initial weights of a setting with DDP if they are missing."""
    if setting.after and not setting.before.weights(first := chosen("ddp", setting.model, after=0)).exists():
        run(ROWS["ddp"], first, setting.before, out)


def run(row: Row, choice: Choice, setting: Setting, out: Path) -> None:
    """Train a row, and append it and its curve. If its initial weights are missing, first train the run for them."""
    key = setting.key(row, choice)
    make_weights(setting, out)

    def report(figures: dict[str, Any], points: list[Point]) -> None:
        if find(read(out / "text.csv"), key):
            return  # this run was only needed for its weights
        append(out / "text_curves.csv", [key | as_columns(point) for point in points], digits=6)
        append(out / "text.csv", [key | figures], digits=6)
        print(f"{row.id}, seed {setting.seed}: loss {figures['loss']:.4f}, {figures['seconds']:.0f} s", flush=True)

    setting.data().prepare_data()
    run_ranks(row.ranks, lambda: train(row, choice, setting, report), 60 * MINUTES)


def as_columns(point: Point) -> dict[str, Any]:
    """Return a point as columns of a file: the replicas' losses are in one column."""
    return asdict(point) | {"replicas": " ".join(f"{loss:.5f}" for loss in point.replicas)}
