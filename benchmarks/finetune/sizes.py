"""Measure time, memory and bytes of exchanges, validations, checkpoints and a rejoin with all weights of a real model.

    python -m benchmarks.finetune.sizes            # SmolLM2-135M, two ranks; needs Linux and 20 GB of memory
    python -m benchmarks.finetune.sizes --table    # print existing results

A batch has only a few tokens, so that a step hides little of an exchange. Schemes with rows are not measured again.
"""

from __future__ import annotations

import os
import signal
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import lightning.pytorch as pl
import psutil
import torch
from lightning.pytorch.strategies import DDPStrategy
from pretrained import FineTuned, load
from torch.utils.data import DataLoader, TensorDataset

from benchmarks import RESULTS
from benchmarks.shared.meters import peak_gb
from benchmarks.shared.options import at_least, make_parser
from benchmarks.shared.rows import Row, append, find, read
from benchmarks.shared.tables import show
from benchmarks.shared.trainer import make_trainer, quieten
from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy

FILE = "finetune_sizes.csv"
PERIOD = 3
SCHEMES = {
    "ddp": DDPStrategy,
    "gossip": partial(ElasticGossipStrategy, period=PERIOD),
    "diloco": partial(DiLoCoStrategy, period=PERIOD, wire_dtype="int4"),
    "downpour": partial(DownpourStrategy, n_push=PERIOD, n_pull=PERIOD, dealt=False),
    "rejoin": partial(DiLoCoStrategy, period=PERIOD, wire_dtype="int4", min_replicas=1, restarts=1),
}


class Meter(pl.Callback):
    """Writes a row for each event on rank 0, which lasts from the end of the one before."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def begin(self) -> None:
        peak_gb()
        self._start, self._sent = time.perf_counter(), _sent()

    def end(self, trainer: pl.Trainer, event: str) -> None:
        row = {"event": event, "seconds": time.perf_counter() - self._start, "sent_mb": (_sent() - self._sent) / 1e6}
        if trainer.is_global_zero:
            saved = sum(file.stat().st_size for file in self.folder.glob("saved/**/*"))
            append(self.folder / FILE, [row | {"peak_gb": peak_gb(), "disk_gb": saved / 1e9}])
        self.begin()


def _sent() -> int:
    return psutil.net_io_counters(pernic=True)["lo"].bytes_sent


class Epochs(Meter):
    """Measures steps, and a validation and a checkpoint after each epoch."""

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        parameters = [parameter.detach() for parameter in pl_module.parameters()]
        copies = [parameter.clone() for parameter in parameters]
        self.begin()
        for _ in range(3):
            torch._foreach_copy_(copies, parameters)
            self.end(trainer, "copy of the model")

    def on_train_batch_end(self, trainer: pl.Trainer, *args: Any) -> None:
        step = trainer.global_step
        usual = "step" if step % PERIOD else "step with an exchange"
        self.end(trainer, {1: "first step", PERIOD: "step with the first exchange"}.get(step, usual))

    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self.end(trainer, "validation")
        trainer.save_checkpoint(self.folder / "saved" / "last.ckpt")
        self.end(trainer, "checkpoint")
        os.sync()  # DDP leaves the writing to the system, which would slow down the next steps
        trainer.strategy.barrier()
        self.begin()


class Rejoin(Meter):
    """Kills rank 1, and measures rank 0 until the new process has made a step."""

    def on_train_batch_end(self, trainer: pl.Trainer, *args: Any) -> None:
        killed, back = self.folder / "killed", self.folder / "back"
        if trainer.global_rank == 1:
            if killed.exists():
                back.touch()
            elif trainer.global_step == PERIOD + 1:
                killed.touch()
                os.kill(os.getpid(), signal.SIGKILL)
        elif trainer.global_step == PERIOD + 1:
            self.begin()
        elif back.exists() and not trainer.should_stop:
            self.end(trainer, "from the kill to the first step")
            trainer.should_stop = True


def measure(name: str, model: Any, epochs: int) -> list[Row]:
    """Return the rows of one training."""
    tokens = torch.randint(model.config.vocab_size, (4 * PERIOD, 9), generator=torch.Generator().manual_seed(0))
    batches = DataLoader(TensorDataset(tokens[:, :-1], tokens[:, 1:]))
    rejoins = name == "rejoin"
    with tempfile.TemporaryDirectory() as folder:
        make_trainer(
            devices=2,
            strategy=SCHEMES[name](start_method="fork"),
            callbacks=[(Rejoin if rejoins else Epochs)(Path(folder))],
            max_epochs=20 if rejoins else epochs,
            limit_val_batches=0 if rejoins else 1,
            use_distributed_sampler=True,
        ).fit(FineTuned(model, 1e-5, 0.9), batches, batches)
        return [{"scheme": name} | row for row in read(Path(folder, FILE))]


def table(rows: list[Row]) -> None:
    """Print the medians of each event, and the range of its times."""
    shown, columns = [], ("seconds", "peak_gb", "sent_mb", "disk_gb")
    for name, event in dict.fromkeys((row["scheme"], row["event"]) for row in rows):
        values = [[float(row[key]) for row in find(rows, {"scheme": name, "event": event})] for key in columns]
        medians = (f"{median(some):.2f}" for some in values)
        shown.append((name, event, f"{min(values[0]):.2f} to {max(values[0]):.2f}", *medians))
    show("real sizes", ("scheme", "event", "seconds", "median", "peak, GB", "loopback, MB", "files, GB"), shown)


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a causal language model of Hugging Face")
    add("--schemes", nargs="+", choices=tuple(SCHEMES), default=list(SCHEMES), help="rejoin: DiLoCo loses a rank")
    add("--epochs", type=at_least(1), default=2, help="each has two exchanges, a validation and a checkpoint")
    add("--out", type=Path, default=RESULTS, help="folder of the results")
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    quieten()
    torch.set_num_threads(1)
    for name in args.schemes:
        if not args.table and not find(read(args.out / FILE), {"scheme": name}):
            append(args.out / FILE, measure(name, load(args.model), args.epochs))
    table(read(args.out / FILE))


if __name__ == "__main__":
    main()
