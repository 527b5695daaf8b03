"""Hugging Face's Trainer with accumulation 3 and 1: how much sooner does `train()` end than on the fast node alone?

Needs root and iproute2. The second node takes three times as long for a batch, behind 30 Mbit/s and a round trip of
40 ms. The fast node alone accumulates 4 batches, so both runs make the same steps on the same samples, and save
one checkpoint. A batch sleeps in place of a GPU's work, and a step changes all 4 million weights. A repetition takes
two minutes.
"""

from __future__ import annotations

import argparse
import os
import time
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from transformers import PrinterCallback, Trainer, TrainingArguments

from benchmarks import RESULTS
from benchmarks.second_machine.nodes import Link, on_nodes
from benchmarks.shared import rows
from benchmarks.shared.models import square_layers
from benchmarks.shared.namespaces import exiting
from benchmarks.shared.options import at_least, csv_file, make_parser
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.tables import median_and_range, show
from lightning_gossip import LocalSGD, ReplicaCallback

WIDTH, LAYERS, SLOWER = 1024, 4, 3
BATCH_SECONDS = 0.08
LINK = Link(30, 40)


class Layers(nn.Module):
    """Linear layers of a million weights each. Counts its batches, and sleeps for ``seconds`` in each."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.layers = square_layers(LAYERS, WIDTH)
        self.seconds, self.batches = seconds, 0

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        self.batches += 1
        time.sleep(self.seconds)
        return {"loss": self.layers[0].bias.sum()}


class Noise(torch.optim.Optimizer):
    """Adds random numbers to all weights; other ones on each rank, although the Trainer gives all the same seed."""

    def __init__(self, module: nn.Module, rank: int) -> None:
        super().__init__(module.parameters(), {"lr": 1.0})
        self.generator = torch.Generator().manual_seed(rank)

    def step(self, closure: None = None) -> None:
        noise = torch.randn(WIDTH, generator=self.generator) * 1e-4
        for parameter in self.param_groups[0]["params"]:
            parameter.detach().add_(noise)


def train(steps: int, options: dict[str, Any], seconds: float) -> dict[str, Any]:
    """Train one rank."""
    alone = options["num_nodes"] == 1
    rank = 0 if alone else int(os.environ["RANK"])
    torch.manual_seed(0)
    model = Layers(seconds)
    arguments = TrainingArguments(
        str(options["default_root_dir"]),
        per_device_train_batch_size=1,
        gradient_accumulation_steps=SLOWER + 1 if alone else (SLOWER, 1)[rank],
        num_train_epochs=1,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    callbacks = [] if alone else [ReplicaCallback(LocalSGD, period="auto", wire_dtype="int4", independent=True)]
    data = [{"x": torch.zeros(1)}] * (SLOWER + 1) * steps
    trainer = Trainer(model, arguments, train_dataset=data, callbacks=callbacks, optimizers=(Noise(model, rank), None))
    trainer.remove_callback(PrinterCallback)
    start = time.monotonic()
    trainer.train()
    return {"seconds": time.monotonic() - start, "batches": model.batches}


def measure(options: argparse.Namespace) -> None:
    """Append the repetitions that are missing; each has both runs."""
    for repetition in range(options.repetitions):
        if rows.find(rows.read(options.out), key := {"steps": options.steps, "repetition": repetition}):
            continue
        nodes = [BATCH_SECONDS], [BATCH_SECONDS, SLOWER * BATCH_SECONDS]
        alone, both = (on_nodes(partial(train, options.steps), seconds, LINK) for seconds in nodes)
        if alone["batches"] != both["batches"]:
            raise RuntimeError(f"one node has trained {alone['batches']} batches, but two {both['batches']}")
        row = key | {"batches": both["batches"], "seconds_alone": alone["seconds"], "seconds": both["seconds"]}
        rows.append(options.out, [row | {"ratio": alone["seconds"] / both["seconds"]}])


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--steps", type=at_least(1), default=200, help="number of optimizer steps, each with 4 batches")
    add("--repetitions", type=at_least(1), default=3, help="number of times that both runs are measured")
    add("--out", type=csv_file, default=RESULTS / "hugging_face_accumulation.csv", help="existing rows are kept")
    add_results_dir(parser)
    options = parser.parse_args()
    with exiting():
        measure(options)
    ratios = [float(row["ratio"]) for row in rows.find(rows.read(options.out), {"steps": options.steps})]
    table = [[str(options.steps), median_and_range(ratios), f"{1 + 1 / SLOWER:.2f}"]]
    show("times as fast as the fast node alone", ("steps", "measured", "limit"), table)
    report_if_all_skipped(options.out)


if __name__ == "__main__":
    main()
