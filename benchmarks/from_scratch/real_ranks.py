"""The final loss of the recommended lines with a Trainer, a logger and callbacks on real ranks, beside DDP's.

    python -m benchmarks.from_scratch.real_ranks --results-dir logs/results  # a minute per run
    python -m benchmarks.from_scratch.real_ranks --table  # print the stored results

DDP's loss is that of the simulation with the same seed.
"""

import tempfile
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

from benchmarks import RESULTS
from benchmarks.from_scratch.plan import DROP_IN, recommended
from benchmarks.from_scratch.ratios import gaps_to_ddp, grouped, with_ddp
from benchmarks.from_scratch.simulation import Case, lr_schedule
from benchmarks.from_scratch.tasks import TASKS, Task
from benchmarks.second_machine.nodes import Link, Paced, on_nodes, timed_fit
from benchmarks.shared.namespaces import exiting
from benchmarks.shared.options import add_cifar10_dir, at_least, listed, make_parser, one_of
from benchmarks.shared.recommended import LINES, WITHOUT_MOMENTUM
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read
from benchmarks.shared.tables import median_and_range, show
from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, GossipMonitor, RankTensorBoardLogger

SIMULATED = ("gossip", "downpour")
"""The lines of the simulation's plan, which depend on the task."""

VARIANTS = LINES | {"gossip-int4": partial(LINES["gossip-between"], wire_dtype="int4")}
SETTING = ("line", "task", "nodes", "mbit", "work", "slowdown")
PADDED_STEP = 0.05
"""Seconds of a step on a limited link, so that the bytes per step do not depend on the processor."""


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


class Straggler(pl.Callback):
    """Lets the last of the forked ranks make one step for ``slowdown`` of each other rank, however busy the host is."""

    def __init__(self, ranks: int, slowdown: int) -> None:
        self._steps = torch.zeros(ranks, dtype=torch.int64).share_memory_()
        self._slowdown = slowdown

    def on_train_batch_end(self, trainer: pl.Trainer, *args: Any) -> None:
        self._steps[trainer.global_rank] += 1
        if trainer.global_rank == trainer.world_size - 1:
            deadline = time.monotonic() + 1.0  # the others have ended the epoch
            while self._steps[:-1].double().mean() < self._slowdown * self._steps[-1] and time.monotonic() < deadline:
                time.sleep(0.005)

    def on_train_end(self, trainer: pl.Trainer, module: pl.LightningModule) -> None:
        trainer.print(f"Steps of the ranks: {self._steps.tolist()}")


@dataclass(frozen=True)
class RealRun:
    """The settings of a run, which identify its row. ``--help`` describes them."""

    line: str
    task: str
    nodes: int
    mbit: float
    work: float
    slowdown: int
    seed: int

    def strategy_and_lr(self, **options: Any) -> tuple[pl.strategies.Strategy, float]:
        """Return the strategy, and the learning rate as a multiple of the task's."""
        options["adaptive_lr_scale"] = 1  # as in the simulation that chose these rates
        if self.line in VARIANTS:
            return VARIANTS[self.line](**options), 1.0
        _, gossip, downpour = recommended(Case(task=self.task, nodes=self.nodes))
        options["orthogonalize"] = gossip.gain > 0
        if self.line == "gossip":
            return ElasticGossipStrategy(overlap=True, **options), gossip.lr
        return DownpourStrategy(downpour.period, downpour.period, reduction="mean", **options), downpour.lr


def fit(run: RealRun, data_dir: Path | None, options: dict[str, Any], seconds: float = 0.0) -> dict[str, float]:
    """Train for one epoch without validation, with ``options`` of the Trainer."""
    task = TASKS[run.task]
    if run.line in WITHOUT_MOMENTUM:
        task = task.without_momentum()
    train, held_out = task.data(data_dir)
    balancing = {"load_balancing": True} if run.slowdown > 1 else {}
    strategy, lr = run.strategy_and_lr(start_method="popen" if run.mbit else "fork", **balancing)
    pl.seed_everything(run.seed, verbose=False)
    module = TaskModule(task, seconds, lr)
    needed, count = round(task.batches * run.work) * task.batch_size, len(train.labels)
    samples = torch.cat([torch.randperm(count) for _ in range(needed // count + 1)])[:needed]
    options = options | {"strategy": strategy, "logger": RankTensorBoardLogger(options["default_root_dir"])}
    callbacks = [GossipMonitor(), *([Straggler(run.nodes, run.slowdown)] if run.slowdown > 1 else [])]
    trainer = pl.Trainer(max_epochs=1, gradient_clip_val=task.clip, callbacks=callbacks, **options)
    seconds = timed_fit(trainer, module, DataLoader(TensorDataset(*train.part(samples)), task.batch_size))
    return {"seconds": seconds, "loss": task.held_out_loss(module.network, held_out)}


def final_loss(run: RealRun, data_dir: Path | None) -> float:
    """Train on forked ranks, which are nodes with limited links if ``run.mbit`` is set."""
    if run.mbit:
        with exiting():
            return on_nodes(partial(fit, run, data_dir), [PADDED_STEP] * run.nodes, Link(run.mbit))["loss"]
    with tempfile.TemporaryDirectory() as folder:
        options = {"accelerator": "cpu", "devices": run.nodes, "default_root_dir": folder, "enable_progress_bar": False}
        return fit(run, data_dir, options)["loss"]


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield each setting with its seeds, its loss and the difference to DDP's."""
    simulated = with_ddp(read(RESULTS / "from_scratch.csv"), read(RESULTS / "outer_momentum.csv"))
    for runs in grouped(rows, *SETTING):
        losses = median_and_range([float(run["loss"]) for run in runs], ".4g")
        gaps = median_and_range(gaps_to_ddp(runs, simulated), "+.1%")
        yield *(runs[0][name] for name in SETTING), str(len(runs)), losses, gaps


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add(
        "--lines",
        type=listed(one_of([*SIMULATED, *VARIANTS])),
        default=list(SIMULATED),
        help=f"or {', '.join(VARIANTS)}",
    )
    add("--task", type=one_of(DROP_IN), default="gpt-small", help="the model and its optimizer")
    add("--nodes", type=at_least(2), default=4, help="the number of ranks")
    add("--mbit", type=float, default=0.0, help="makes each rank a node with this bandwidth; needs root")
    add("--work", type=float, default=1.0, help="the number of batches, as a multiple of the task's")
    add("--slowdown", type=at_least(1), default=1, help="how many times slower the last rank is; adds load balancing")
    add("--seeds", type=listed(int), default=[0], help="seeds of the initial weights and the data order")
    add_cifar10_dir(parser)
    add_results_options(parser, RESULTS / "recommended_loss.csv")
    args = parser.parse_args()
    if args.mbit and args.slowdown > 1:
        parser.error("--slowdown needs ranks on one node, so it does not work with --mbit")
    torch.set_num_threads(1)
    for seed, line in () if args.table else product(args.seeds, args.lines):
        run = RealRun(line, args.task, args.nodes, args.mbit, args.work, args.slowdown, seed)
        if not find(read(args.out), asdict(run)):
            append(args.out, [asdict(run) | {"loss": final_loss(run, args.data_dir)}], digits=5)
    show("Final loss on real ranks", (*SETTING, "seeds", "loss", "vs DDP"), lines(read(args.out)))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
