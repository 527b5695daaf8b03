"""Measure bytes and seconds of a checkpoint against DDP's, on two ranks that each have a folder of their own.

    python -m benchmarks.finetune.checkpoints            # 135 M parameters; needs 16 GB of memory and 10 GB of disk
    python -m benchmarks.finetune.checkpoints --table    # print existing results

Both folders are on one disk, so the ranks share its speed. DDP leaves the writing to the system, and the strategies
wait for the disk: the time until everything is on the disk is measured too. Schemes with rows are not measured again.
"""

from __future__ import annotations

import os
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.utils.data import DataLoader

from benchmarks import RESULTS
from benchmarks.shared.meters import peak_gb
from benchmarks.shared.options import at_least, make_parser
from benchmarks.shared.rows import Row, append, find, read
from benchmarks.shared.tables import show
from benchmarks.shared.trainer import make_trainer, quieten
from lightning_gossip import DiLoCoStrategy, LocalSGDStrategy

FILE = "finetune_checkpoints.csv"
PERIOD, WIDTH = 2, 704
SCHEMES = {
    "ddp": DDPStrategy,
    "local_sgd": partial(LocalSGDStrategy, period=PERIOD),
    "diloco": partial(DiLoCoStrategy, period=PERIOD, outer_warmup=0),
}


class Layers(pl.LightningModule):
    """Residual layers; 135 M parameters are 272 tensors, as in SmolLM2-135M."""

    def __init__(self, millions: int) -> None:
        super().__init__()
        count = round(millions * 1e6 / WIDTH**2)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(count))

    def training_step(self, x: Tensor) -> Tensor:
        for layer in self.layers:
            x = x + 0.1 * layer(x).tanh()
        return x.square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=1e-4)


class Saves(pl.Callback):
    """Saves to the same path after each step that follows the first round, and writes a row on rank 0."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def setup(self, trainer: pl.Trainer, pl_module: pl.LightningModule, stage: str) -> None:
        (own := self.folder / str(trainer.global_rank)).mkdir()
        os.chdir(own)

    def on_train_batch_end(self, trainer: pl.Trainer, *args: Any) -> None:
        if trainer.global_step <= PERIOD:
            return
        trainer.strategy.barrier()
        peak_gb()
        start = time.perf_counter()
        trainer.save_checkpoint("saved/last.ckpt")
        row = {"seconds": time.perf_counter() - start}
        os.sync()
        row |= {"synced_seconds": time.perf_counter() - start, "peak_gb": peak_gb()}
        trainer.strategy.barrier()
        if trainer.is_global_zero:
            for name, rank in (("first_gb", "0"), ("second_gb", "1")):
                row[name] = sum(file.stat().st_size for file in (self.folder / rank).rglob("*.*pt")) / 1e9
            append(self.folder / FILE, [row])


def measure(name: str, millions: int, saves: int) -> list[Row]:
    """Return a row for each save of one training."""
    with tempfile.TemporaryDirectory() as folder:
        make_trainer(
            devices=2,
            strategy=SCHEMES[name](start_method="fork"),
            callbacks=[Saves(Path(folder))],
            max_epochs=1,
            use_distributed_sampler=True,
        ).fit(Layers(millions), DataLoader(torch.randn(4 * (PERIOD + saves), WIDTH), 2))
        return [{"scheme": name, "millions": str(millions)} | row for row in read(Path(folder, FILE))]


def table(rows: list[Row]) -> None:
    """Print the medians of each scheme, with their ratios to DDP's. Times per byte count the first machine's bytes."""

    def middle(name: str, key: str) -> float:
        return median(float(row[key]) for row in find(rows, {"scheme": name}))

    shown = []
    for name in dict.fromkeys(row["scheme"] for row in rows):
        size = middle(name, "first_gb") / middle("ddp", "first_gb")
        cells = [f"{middle(name, key):.2f} ({middle(name, key) / middle('ddp', 'first_gb'):.2f})" for key in _BYTES]
        cells += [f"{middle(name, key):.2f} ({middle(name, key) / middle('ddp', key) / size:.2f})" for key in _TIMES]
        shown.append((name, *cells, f"{middle(name, 'peak_gb'):.1f}"))
    sizes = "first machine, GB (× DDP)", "second, GB (× DDP)"
    show("checkpoints", ("scheme", *sizes, "s (per byte, × DDP)", "until on disk, s (the same)", "peak, GB"), shown)


_BYTES, _TIMES = ("first_gb", "second_gb"), ("seconds", "synced_seconds")


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--millions", type=at_least(1), default=135, help="parameters of the model, in millions")
    add("--saves", type=at_least(1), default=5, help="checkpoints of each scheme")
    add("--out", type=Path, default=RESULTS, help="folder of the results")
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    quieten()
    torch.set_num_threads(1)
    file, size = args.out.resolve() / FILE, {"millions": args.millions}
    for name in SCHEMES:
        if not args.table and not find(read(file), {"scheme": name} | size):
            append(file, measure(name, args.millions, args.saves))
    table(find(read(file), size))


if __name__ == "__main__":
    main()
