"""Where the factor on Adam's learning rate stops paying: on many ranks, with long periods, large batches, own classes.

    python -m benchmarks.defaults.lr_scale --data-dir DIR --results-dir logs/results  # 40 minutes on one core
    python -m benchmarks.defaults.lr_scale --table  # print the stored results

All runs are simulated, with one seed. Each has at least 300 steps. The factor is a number, so it does not rise.
"""

import math
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path

from torch.optim import Adam

from benchmarks import RESULTS
from benchmarks.defaults.__main__ import settings_of
from benchmarks.defaults.simulated import VARIANTS, method_of
from benchmarks.from_scratch.outer_momentum import batches_by_class
from benchmarks.from_scratch.ratios import grouped
from benchmarks.from_scratch.simulation import Case, Simulation
from benchmarks.from_scratch.tasks import TASKS
from benchmarks.shared.machine import one_thread
from benchmarks.shared.options import add_cifar10_dir, make_parser
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append_missing, read
from benchmarks.shared.tables import show

SEED = 0
LEAST_STEPS = 300
GPT_RATES = 0.001, 0.005
"""AdamW's default, and DDP's best learning rate on four ranks."""

PERIODS = {"ddp": 1, "elastic-gossip": 1, "local-sgd": 8, "downpour": 5}
OWN_TASKS = TASKS | VARIANTS | {"resnet": replace(TASKS["resnet"], optimizer=partial(Adam, fused=True), lr=0.001)}


@dataclass(frozen=True, kw_only=True)
class Run:
    """The settings that identify a row.

    ``batch`` is a multiple of the task's batch size. ``split`` is ``"iid"``, or ``"classes"`` if each rank has its own.
    """

    task: str
    lr: float
    ranks: int = 4
    batch: int = 1
    split: str = "iid"
    strategy: str = "ddp"
    period: int = 1
    scale: float = 1.0

    def variants(self, strategies: list[str], scales: list[float]) -> Iterator[Run]:
        """Yield this run under DDP, and under each strategy with each factor."""
        yield self
        for strategy, scale in product(strategies, scales):
            yield replace(self, strategy=strategy, period=PERIODS[strategy], scale=round(scale, 2))

    def measure(self, data_dir: Path | None) -> dict[str, float]:
        """Train, and return the held-out loss."""
        task = OWN_TASKS[self.task]
        steps = max(task.batches // (self.ranks * self.batch), LEAST_STEPS)
        task = replace(task, lr=self.lr, batch_size=task.batch_size * self.batch, batches=steps * self.ranks)
        arguments = {"period": self.period, "n_push": self.period, "adaptive_lr_scale": self.scale}
        method = method_of(self.strategy, settings_of(self.strategy) | arguments, SEED, self.ranks)
        simulation = Simulation(task, Case(task=self.task, nodes=self.ranks, seed=SEED), data_dir, method)
        if self.split == "classes":
            simulation.batches = batches_by_class(simulation.train_set.labels, simulation.batches.shape)
        return {"loss": simulation.run()["loss"]}


def planned() -> Iterator[Run]:
    """Yield the runs of each question in turn."""
    gossip, both = ["elastic-gossip"], ["elastic-gossip", "local-sgd"]
    embeddings = Run(task="embeddings", lr=0.02)
    yield from replace(embeddings, ranks=16).variants([*both, "downpour"], [1, 2, 3, 4])
    yield from replace(embeddings, ranks=32).variants(both, [1, 2, 3, 4, math.sqrt(32)])
    yield from replace(embeddings, ranks=64).variants(gossip, [1, 3, 4, 8])
    gpts = [Run(task="gpt-small", lr=lr) for lr in GPT_RATES]
    for run in gpts:
        yield from replace(run, ranks=32).variants(both, [1, math.sqrt(32)])
    for run in (embeddings, *gpts):
        yield run
        for period, scale in product((64, 256) if run is embeddings else (256,), (1.0, 2.0)):
            yield replace(run, strategy="local-sgd", period=period, scale=scale)
    yield from replace(embeddings, batch=16).variants(both, [1, 2])
    yield from replace(gpts[1], batch=16).variants(gossip, [1, 2])
    yield from Run(task="resnet", lr=0.001, split="classes").variants(both, [1, 2])
    yield from Run(task="clipped", lr=3.0).variants(both, [1, 2])
    yield from Run(task="clipped-constant", lr=10.0).variants(both, [1, 2])


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield each setting with its losses by factor."""
    columns = "task", "lr", "ranks", "batch", "split", "strategy", "period"
    for runs in grouped(rows, *columns):
        runs.sort(key=lambda run: float(run["scale"]))
        losses = ", ".join(f"{float(run['scale']):g}: {float(run['loss']):.4g}" for run in runs)
        yield *(runs[0][name] for name in columns), losses


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add_cifar10_dir(parser)
    add_results_options(parser, RESULTS / "lr_scale.csv")
    args = parser.parse_args(arguments)
    for run in () if args.table else planned():
        append_missing(args.out, asdict(run), partial(run.measure, args.data_dir))
    head = "task", "lr", "ranks", "batch", "split", "strategy", "period", "factor: loss"
    show("The factor on Adam's learning rate", head, lines(read(args.out)))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    with one_thread():
        main()
