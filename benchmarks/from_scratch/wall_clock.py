"""Wall-clock time to a target loss of the small GPT from scratch, on four nodes with a round trip of 40 ms.

    sudo python -m benchmarks.from_scratch.wall_clock --results-dir logs/results  # four minutes per seed
    python -m benchmarks.from_scratch.wall_clock --table  # print the stored results

The target is the final loss of the four nodes. A single node's loss does not depend on the clock, so the steps that it
needs come from the simulation's rows. Its time per step is measured with this script.
"""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

import lightning.pytorch as pl
import torch
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

from benchmarks import RESULTS
from benchmarks.from_scratch.ratios import single_nodes, wall_clock_speedup
from benchmarks.from_scratch.simulation import lr_schedule
from benchmarks.from_scratch.tasks import TASKS, Task
from benchmarks.second_machine.nodes import Link, Paced, on_nodes, timed_fit
from benchmarks.shared.namespaces import exiting
from benchmarks.shared.options import at_least, listed, make_parser
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import show, spread

NAME, NODES = "gpt-small", 4
TASK = TASKS[NAME]
LINK = Link(mbit=100, round_trip_ms=40, all_far=True)
STRATEGY = {"period": 16, "wire_dtype": "int4", "orthogonalize": True}


class TaskModule(Paced):
    """A task's model with its optimizer settings, at ``lr`` times its learning rate."""

    def __init__(self, task: Task, seconds: float = 0.0, lr: float = 1.0) -> None:
        super().__init__()
        self.task, self.network, self.seconds, self.lr = task, task.model(), seconds, lr * task.lr

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return self.task.loss(self.network, *batch)

    def configure_optimizers(self) -> Any:
        optimizer, steps = self.task.optimizer(self.parameters(), lr=self.lr), self.trainer.estimated_stepping_batches
        scheduler = LambdaLR(optimizer, lambda done: lr_schedule(done + 1, steps))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def fit(batches: int, seed: int, options: dict[str, Any], seconds: float) -> dict[str, float]:
    """Train one rank of a run that has ``batches`` batches in all."""
    train, held_out = TASK.data(None)
    pl.seed_everything(seed, verbose=False)
    module = TaskModule(TASK, seconds)
    samples = TensorDataset(*train.part(torch.randperm(len(train.labels))[: batches * TASK.batch_size]))
    trainer = pl.Trainer(max_epochs=1, enable_checkpointing=False, gradient_clip_val=TASK.clip, **options)
    seconds = timed_fit(trainer, module, DataLoader(samples, TASK.batch_size))
    return {"seconds": seconds, "loss": TASK.held_out_loss(module.network, held_out)}


def measure(args: argparse.Namespace, seed: int) -> dict[str, float]:
    """Return the results of the four nodes, and the seconds per step of one node."""
    steps = args.batches // 16
    alone = on_nodes(partial(fit, steps, seed), [args.step], Link())
    together = on_nodes(partial(fit, args.batches, seed), [args.step] * NODES, LINK, strategy=STRATEGY)
    return together | {"single_node_step": alone["seconds"] / steps}


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--seeds", type=listed(int), default=[0, 1, 2], help="seeds of the initial weights and the samples")
    add("--batches", type=at_least(16), default=TASK.batches, help="number of batches of all nodes together")
    add("--step", type=float, default=0.13, help="seconds per step; must leave the shared cores time for all nodes")
    add_results_options(parser, RESULTS / "from_scratch_wall_clock.csv")
    args = parser.parse_args()
    settings = {"batches": args.batches, "step": args.step}
    for seed in () if args.table else args.seeds:
        if not find(read(args.out), key := {"seed": seed} | settings):
            with exiting():
                append(args.out, [key | measure(args, seed)], digits=5)
    baselines = single_nodes(find(read(RESULTS / "from_scratch.csv"), {"task": NAME}))
    cells = [
        (
            row["seed"],
            row["seconds"],
            row["loss"],
            *(spread([wall_clock_speedup(row, one)], ".2f") for one in baselines),
        )
        for row in find(read(args.out), settings)
    ]
    show(f"{NODES} nodes by the wall clock", ("seed", "seconds", "loss", "speedup", "vs node with rule"), cells)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
