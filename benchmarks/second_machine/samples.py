"""The same samples: how much sooner do several machines end three epochs than the fastest one alone?

    sudo python -m benchmarks.second_machine.samples     # all set-ups and links, three times
    python -m benchmarks.second_machine.samples --table  # print existing results

The Trainer has its defaults: a sanity check, and a validation and a checkpoint after each epoch. A step changes all
weights, and sleeps for the rest of its time.
"""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

import lightning.pytorch as pl
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from benchmarks import RESULTS
from benchmarks.second_machine.machines import Paced, bytes_sent, on_machines, timed_fit
from benchmarks.second_machine.ratios import faster
from benchmarks.shared.namespaces import exiting
from benchmarks.shared.options import at_least, csv_file, listed, make_parser, one_of
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import median_and_range, show

SETUPS = {"alone": (1,), "equal": (1, 1), "3 times slower": (1, 3), "10 times slower": (1, 10), "three": (1, 1, 1)}
"""The step time of each machine, relative to the first one's."""

LINKS = {"100": 100, "1000": 1000, "falling": 100}
"""Mbit/s at the start. The last one falls to a quarter half-way."""

WIDTH = 1024


class Noise(torch.optim.Optimizer):
    """Adds random numbers to all weights."""

    def step(self, closure: Any) -> None:
        closure()
        noise = torch.randn(WIDTH) * 1e-4
        for parameter in self.param_groups[0]["params"]:
            parameter.detach().add_(noise)


class Layers(Paced):
    """Linear layers of a million weights each. Counts the bytes that leave the machine outside its steps."""

    def __init__(self, layers: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(layers))
        self.in_steps = self.rounds = 0

    def training_step(self, batch: Tensor, index: int) -> Tensor:
        return self.layers[0].bias.sum()

    def validation_step(self, batch: Tensor, index: int) -> None:
        self.log("val", self.layers[0].bias.sum(), sync_dist=True, batch_size=1)

    def configure_optimizers(self) -> Noise:
        return Noise(self.parameters(), {"lr": 1.0})

    def on_train_epoch_start(self) -> None:
        self.in_steps -= bytes_sent()

    def on_validation_model_zero_grad(self) -> None:
        self.in_steps += bytes_sent()

    def on_train_end(self) -> None:
        self.rounds = len(getattr(getattr(self.trainer.strategy, "exchange", None), "record", ()))


def fit(args: argparse.Namespace, options: dict[str, Any], seconds: float) -> dict[str, Any]:
    """Train one rank."""
    torch.manual_seed(0)
    module = Layers(args.layers)
    module.seconds, before = seconds, bytes_sent()
    torch.seed()
    loaders = (DataLoader(torch.zeros(rows)) for rows in (args.batches, 4))
    seconds = timed_fit(pl.Trainer(max_epochs=3, **options), module, *loaders)
    outside = (bytes_sent() - before - module.in_steps) / sum(p.nbytes for p in module.parameters())
    return {"seconds": seconds, "rounds": module.rounds, "models_outside_rounds": outside}


def measure(args: argparse.Namespace) -> None:
    """Append the rows that are missing. One machine alone has no link."""
    for repetition in range(args.repetitions):
        for link, setup in [("", "alone"), *((link, setup) for link in args.links for setup in args.setups)]:
            if find(read(args.out), key := {"repetition": repetition, "link": link, "setup": setup}):
                continue
            steps = [args.step * factor for factor in SETUPS[setup]]
            half = 1.5 * args.batches / sum(1 / step for step in steps) if link == "falling" else None
            append(args.out, [row := key | on_machines(partial(fit, args), steps, LINKS.get(link, 0), half)])
            print(row, flush=True)


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add, several = parser.add_argument, list(SETUPS)[1:]
    add("--setups", type=listed(one_of(several)), default=several, help="the other machines")
    add("--links", type=listed(one_of(LINKS)), default=list(LINKS), help="Mbit/s")
    add("--repetitions", type=at_least(1), default=3, help="of every training")
    add("--layers", type=at_least(1), default=20, help="of a million weights each")
    add("--batches", type=at_least(4), default=600, help="of an epoch")
    add("--step", type=float, default=0.1, help="seconds of a step on the first machine")
    add("--out", type=csv_file, default=RESULTS / "second_machine_samples.csv", help="existing rows are kept")
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    if not args.table:
        with exiting():
            measure(args)
    rows = read(args.out)
    cells = [[setup, *(median_and_range(faster(rows, setup, link)) for link in LINKS)] for setup in several]
    show("times as fast as one machine alone", ("other machines", *LINKS), cells)


if __name__ == "__main__":
    main()
