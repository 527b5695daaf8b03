"""Train every example, and store the results: ``python tests/compatibility/write_examples.py [EXAMPLE …]``.

For each example, ``stored/runs_<version>.zip`` gets a checkpoint from the middle of the training with its replica
files, the run's folder, and the final models. The tests resume from there with the current code. Run this program for
each release, with that release's package. It imports no other file of this repository, so that an older package can be
put first on ``PYTHONPATH``. The variable ``VERSION`` names the archive for a commit between two releases.

The numbers are multiples of powers of two, few enough that no sum is ever rounded. So a training ends with the same
bits on every processor. If ranks run at different speeds, this holds for the mean of their models. With
``period="auto"`` the clock decides the end, so ``saved.pt`` has what each rank held when it saved.

| version | format of |
| --- | --- |
| ``0.1.0`` | a851ebe |
| ``0.2.0`` | 1683b8c |
| ``0.3.0`` | 8244676, the release |
| ``0.4.0`` to ``0.9.0``, and from ``0.11.0`` on | that release |
| ``0.10.0`` | that release, and f797355 |
| ``<version>+<commit>`` | that commit |

``0.4.0``, ``0.5.0``, ``0.6.0`` and ``0.11.0`` to ``0.14.0`` are also the formats of fc192f1, d54d805, a7c8162,
b0994f0f, 6cb311fb, 991e4e7b and a44aa153.
"""

import json
import os
import random
import shutil
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import lightning.pytorch as pl
import numpy as np
import torch
from lightning.pytorch.callbacks import Callback
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_gossip as package

STORED = Path(__file__).with_name("stored")
RANKS, EPOCHS, STEPS, BATCH = 2, 3, 6, 2
"""``STEPS`` is the number of steps per rank and epoch, if all ranks make equally many."""


@dataclass(frozen=True)
class Example:
    """A training.

    Attributes:
        strategy: creates the strategy.
        by_step: whether each replica is the same in every run; otherwise only their mean is.
        saves_after: number of batches in an epoch after which a checkpoint is saved; None: at the end of the epoch.
        rounds: whether snapshots are rounded, so that the numbers are not exact.
        by_clock: whether the clock starts the rounds, so that every run ends differently.
    """

    strategy: Callable[..., Any]
    by_step: bool = True
    saves_after: int | None = None
    rounds: bool = False
    by_clock: bool = False


ROUNDS: dict[str, Any] = {"period": 4, "delay": 3}  # 6 steps an epoch: an epoch ends in mid-flight and in mid-round

EXAMPLES = {
    "elastic_gossip": Example(
        lambda **launch: package.ElasticGossipStrategy(**ROUNDS, outer_lr=0.5, outer_momentum=0.5, **launch)
    ),
    "gossip": Example(
        lambda **launch: package.GossipStrategy("push", probability=0.5, peers="uniform", seed=5, **ROUNDS, **launch)
    ),
    "local_sgd": Example(lambda **launch: package.LocalSGDStrategy(period=4, overlap=True, **launch)),
    "diloco": Example(
        lambda **launch: package.DiLoCoStrategy(
            **ROUNDS, outer_lr=0.5, outer_momentum=0.5, fragments=2, wire_dtype=None, outer_warmup=0, **launch
        )
    ),
    "diloco_unrounded": Example(lambda **launch: EXAMPLES["diloco"].strategy(**launch)),
    "diloco_int4": Example(
        lambda **launch: package.DiLoCoStrategy(
            period=4, overlap=True, wire_dtype="int4", outer_lr=0.7, outer_momentum=0.9, outer_warmup=8, **launch
        ),
        rounds=True,
    ),
    "diloco_auto": Example(
        lambda **launch: package.DiLoCoStrategy(period="auto", outer_lr=0.7, outer_momentum=0.9, **launch),
        by_clock=True,
        saves_after=7 * STEPS,  # at the end of the epoch, a hook would see the consensus model instead of the replica
    ),
    "min_replicas": Example(
        lambda **launch: package.ElasticGossipStrategy(min_replicas=1, period=2, overlap=True, **launch)
    ),
    "asynchronous": Example(
        lambda **launch: package.ElasticGossipStrategy(asynchronous=True, period=2, **launch), by_step=False
    ),
    "dealt": Example(
        lambda **launch: package.ElasticGossipStrategy(load_balancing=True, period=2, overlap=True, **launch),
        by_step=False,
        saves_after=2,
    ),
    "downpour": Example(
        lambda **launch: package.DownpourStrategy(n_push=2, n_pull=3, reduction="sum", **launch), by_step=False
    ),
}


class Exact(pl.LightningModule):
    """Two layers with integer gradients.

    Args:
        by_step: whether the gradients also depend on the replica and on its random numbers.
    """

    averaged_buffers = ("running_mean",)  # each replica keeps its own, as the stored runs did

    def __init__(self, by_step: bool) -> None:
        super().__init__()
        self.by_step = by_step
        self.one, self.two = (nn.Linear(3, 1, bias=False, dtype=torch.float64) for _ in range(2))
        for layer in (self.one, self.two):
            nn.init.constant_(layer.weight, 0.5)
        self.register_buffer("running_mean", torch.zeros(3, dtype=torch.float64))

    def on_train_start(self) -> None:
        if self.current_epoch == 0:
            torch.manual_seed(self.global_rank)
            random.seed(self.global_rank)
            np.random.seed(self.global_rank)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        [x] = batch
        if self.by_step:
            x = x + random.getrandbits(1) + int(np.random.randint(2)) + int(torch.randint(2, ()))
            x = x + self.one.weight.detach().sign()
            self.running_mean.add_(x.sum(0)).div_(2)  # type: ignore[operator, union-attr]
        loss = self.loss(x * (1 + self.current_epoch))
        self.log("train_loss", loss)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("val_loss", self.loss(batch[0]), sync_dist=True)

    def loss(self, x: Tensor) -> Tensor:
        return (x * self.one.weight).sum() + 2 * (x * self.two.weight).sum()

    def configure_optimizers(self) -> Any:
        if not self.by_step:
            return torch.optim.SGD(self.parameters(), lr=0.125)
        optimizer = torch.optim.SGD(self.parameters(), lr=0.125, momentum=0.5)
        steps = int(self.trainer.estimated_stepping_batches)  # Lightning loads the data for that
        halved = torch.optim.lr_scheduler.StepLR(optimizer, step_size=steps // 4, gamma=0.5)
        return [optimizer], [{"scheduler": halved, "interval": "step"}]


class Saves(Callback):
    """Saves a checkpoint in every epoch, and this rank's model at the start and at the end.

    Args:
        folder: target folder.
        example: the training.
    """

    def __init__(self, folder: Path, example: Example) -> None:
        self.folder, self.after, self.by_clock = folder, example.saves_after, example.by_clock
        self.seen: dict[str, dict[str, Tensor]] = {}

    def on_train_start(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        self.seen["begun"] = copied(module)
        if self.by_clock:
            self.seen["resumed"] = training_state(trainer)

    def on_train_batch_end(
        self, trainer: pl.Trainer, module: pl.LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        if self.after == batch_idx + 1:
            trainer.save_checkpoint(self.folder / f"{trainer.current_epoch}.ckpt")
            if self.by_clock and trainer.current_epoch == 0:
                self.seen["saved"] = training_state(trainer)

    def on_train_epoch_end(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        if self.after is None:
            trainer.save_checkpoint(self.folder / f"{trainer.current_epoch}.ckpt")

    def on_train_end(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        self.seen["replica"] = copied(module)  # the consensus model, unless replicas are evaluated

    def on_fit_end(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        self.seen["consensus"] = copied(module)
        torch.save(self.seen, self.folder / f"rank_{trainer.global_rank}.pt")


def copied(module: nn.Module) -> dict[str, Tensor]:
    return {name: value.clone() for name, value in module.state_dict().items()}


def training_state(trainer: Any) -> dict[str, Tensor]:
    """Return copies of all tensors of this rank's module, optimizer and exchange."""
    parts = {"module": trainer.model, "optimizer": trainer.optimizers[0], "exchange": trainer.strategy.exchange}
    return dict(tensors_in({name: part.state_dict() for name, part in parts.items()}))


def tensors_in(value: Any, place: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield the place and a copy of each tensor in nested dictionaries and lists."""
    if isinstance(value, Tensor):
        yield place, value.detach().clone()
    elif isinstance(value, dict | list | tuple):
        for name, each in value.items() if isinstance(value, dict) else enumerate(value):
            yield from tensors_in(each, f"{place}/{name}")


def fit(folder: Path, name: str, ckpt_path: Path | None = None, **options: Any) -> list[dict[str, dict[str, Tensor]]]:
    """Train an example to its end, from a checkpoint if one is given; return each rank's models from :class:`Saves`.

    Its checkpoints are in ``folder``, as ``<epoch>.ckpt``, and its run folder is ``folder/version_0``.
    """
    example = EXAMPLES[name]
    steps = 8 * STEPS if example.by_clock else STEPS  # the clock waits for at least 15 steps
    rows = torch.arange(RANKS * steps * BATCH * 3, dtype=torch.float64).reshape(-1, 3)
    data = TensorDataset((rows * 7 + rows // 5) % 5 - 2)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=RANKS,
        strategy=example.strategy(start_method="fork", timeout=timedelta(seconds=60), **options),
        max_epochs=EPOCHS,
        default_root_dir=folder,
        logger=package.RankTensorBoardLogger(folder, name=None),
        log_every_n_steps=steps // 2,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[package.GossipMonitor(every_n_steps=steps // 2), Saves(folder, example)],
    )
    loaders = DataLoader(data, BATCH), DataLoader(data, steps)
    trainer.fit(Exact(example.by_step), *loaders, ckpt_path=ckpt_path)
    return [torch.load(folder / f"rank_{rank}.pt", weights_only=True) for rank in range(RANKS)]


def store(name: str, target: Path) -> None:
    """Train an example and keep its first checkpoint, its end and its run folder, without the names of this host."""
    shutil.rmtree(target, ignore_errors=True)
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        ended = fit(folder, name)
        values = [value for rank in ended for state in rank.values() for value in state.values()]
        assert EXAMPLES[name].rounds or EXAMPLES[name].by_clock or all(map(is_exact, values))
        shutil.copytree(folder / "0.ckpt.replicas", target / "middle.ckpt.replicas")
        shutil.copy(folder / "0.ckpt", target / "middle.ckpt")
        shutil.copytree(folder / "version_0", target / "version_0")
    if EXAMPLES[name].by_clock:
        assert all(value.any() for value in ended[0]["saved"].values()), "no round has given the outer step a momentum"
        torch.save([rank["saved"] for rank in ended], target / "saved.pt")
    else:
        with TemporaryDirectory() as temporary:  # a second run, because the first one ends with the consensus model
            replicas = [rank["replica"] for rank in fit(Path(temporary), name, evaluate="replica")]
        torch.save({"consensus": ended[0]["consensus"], "replicas": replicas}, target / "end.pt")
    for rank in range(RANKS):
        for number, events in enumerate(sorted((target / "version_0" / f"rank_{rank}").iterdir())):
            events.rename(events.with_name(f"events.out.tfevents.{number}.host"))
    metadata = json.loads((target / "version_0" / "metadata.json").read_text())
    metadata["hosts"] = ["host"] * len(metadata["hosts"])
    metadata["versions"]["lightning_gossip"] = package.__version__  # and not the one that is installed
    (target / "version_0" / "metadata.json").write_text(json.dumps(metadata, indent=2) + "\n")


def is_exact(value: Tensor) -> bool:
    """Return whether a sum of a few more such numbers would still be exact."""
    return bool((value.abs() < 2**10).all() and torch.equal((value * 2**40).round(), value * 2**40))


if __name__ == "__main__":
    archive = STORED / f"runs_{os.environ.get('VERSION', package.__version__)}.zip"
    with TemporaryDirectory() as kept:
        if archive.exists():
            shutil.unpack_archive(archive, kept)
        for each in sys.argv[1:] or [name for name in EXAMPLES if name != "diloco"]:  # that needs the defaults of 0.3.0
            store(each, Path(kept, each))
        shutil.make_archive(str(archive.with_suffix("")), "zip", kept)
