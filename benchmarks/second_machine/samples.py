"""The same samples: how much sooner do several nodes end a run than the fastest one alone?

    # all cases, the most important ones first
    sudo python -m benchmarks.second_machine.samples --results-dir logs/results
    sudo python -m benchmarks.second_machine.samples --cases 'short:*' --results-dir logs/results  # some of them
    python -m benchmarks.second_machine.samples --table  # print existing results

The Trainer has its defaults: a sanity check, and a validation and a checkpoint after each epoch. A step changes all
weights, and sleeps for the rest of its time, which is proportional to its batch size. ``batches`` counts in batches of
the first node's size.

"equal:100" and similar cases name the further nodes and the bandwidth in Mbit/s. "far:…" has two equal nodes at
100 Mbit/s with a round trip of 40 ms. "short:…" has a smaller model, 30 Mbit/s, and a second node that is three times
slower. The throughput overstates the speedup in time to a target loss, which ``second_machine.loss`` measures.
"""

from __future__ import annotations

import argparse
import gc
import itertools
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from fnmatch import fnmatch
from functools import partial
from statistics import median
from typing import Any

import lightning.pytorch as pl
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

from benchmarks import RESULTS
from benchmarks.second_machine.nodes import Link, bytes_sent, on_nodes, timed_fit
from benchmarks.second_machine.ratios import faster
from benchmarks.shared.models import square_layers
from benchmarks.shared.namespaces import exiting
from benchmarks.shared.options import at_least, csv_file, listed, make_parser
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read, write
from benchmarks.shared.tables import median_and_range, show
from lightning_gossip import GossipMonitor, RankTensorBoardLogger
from lightning_gossip.tools.plan.predict import Workload
from lightning_gossip.tools.plan.speedup import Training, speedups


@dataclass(frozen=True)
class Case:
    """One run.

    Attributes:
        nodes: the time of each for a sample, relative to the first one's.
        link: the bandwidth and round-trip time of each node.
        falls: whether the rate falls to a quarter half-way.
        program: what it has: "sync_dist", "logger", "max_time", "sampler", "stream", "min_replicas", "counts" for a
            step that reads the counters, "dealt" for ``load_balancing=True``, "metrics" for ``RankTensorBoardLogger``
            and ``GossipMonitor`` in every step, and "local" to keep those metrics on each node.
        sizes: the batch size of each node; empty for 1 on all.
        layers: the number of layers, which have a million weights each.
        epochs, batches: number of epochs, and of batches in each.
        step: seconds of a step on the first node.
    """

    machines: tuple[int, ...] = (1, 1)
    link: Link = Link(100)  # noqa: RUF009 - frozen
    falls: bool = False
    program: tuple[str, ...] = ()
    sizes: tuple[int, ...] = ()
    layers: int = 20
    epochs: int = 3
    batches: int = 600
    step: float = 0.1


SETUPS = {"equal": (1, 1), "3 times slower": (1, 3), "10 times slower": (1, 10), "three": (1, 1, 1)}
SHORT, FAR = Case((1, 3), Link(30), layers=4, epochs=1, batches=700, step=0.08), Case(link=Link(100, 40))
CASES = {
    "short:alone": replace(SHORT, machines=(1,)),
    "short:plain": SHORT,
    "short:sizes": replace(SHORT, program=("counts", "sync_dist"), sizes=(3, 1)),
    **{f"short:{name}": replace(SHORT, program=(name,)) for name in ("sync_dist", "max_time", "sampler")},
    "short:stream": replace(SHORT, program=("stream", "dealt")),
    "alone": Case((1,)),
    "far:plain": FAR,
    "far:counts": replace(FAR, program=("counts", "logger", "sync_dist")),
    "far:logger": replace(FAR, program=("logger", "sync_dist")),
    "far:local_metrics": replace(FAR, program=("metrics", "local")),
    "far:shipped_metrics": replace(FAR, program=("metrics",)),
    "far:min_replicas": replace(FAR, program=("min_replicas",)),
    "far:loss": Case(link=Link(100, 40, 0.001)),
    "far:150ms": Case(link=Link(100, 150)),
    **{f"{name}:{mbit}": Case(machines, Link(mbit)) for mbit in (100, 1000) for name, machines in SETUPS.items()},
    **{f"{name}:falling": Case(machines, falls=True) for name, machines in SETUPS.items()},
}
"""By importance. A case is compared with "short:alone" or "alone"."""

PHASES = ("start", "steps", "validations", "checkpoints_and_end")
WIDTH = 1024


class Noise(torch.optim.Optimizer):
    """Adds random numbers to all weights, and sleeps until the step has lasted its ``seconds``.

    The sleep is here because a hook of the module would make every rank take every step.
    """

    def step(self, closure: Any) -> None:
        end = time.monotonic() + self.defaults["seconds"]
        closure()
        noise = torch.randn(WIDTH) * 1e-4
        for parameter in self.param_groups[0]["params"]:
            parameter.detach().add_(noise)
        time.sleep(max(0.0, end - time.monotonic()))


class Endless(IterableDataset[float]):
    """A stream without an end."""

    def __iter__(self) -> Iterator[float]:
        return itertools.repeat(0.0)


class Layers(pl.LightningModule):
    """Linear layers of a million weights each. Counts the seconds and the sent bytes of each phase."""

    def __init__(self, layers: int, sync_dist: bool, seconds: float) -> None:
        super().__init__()
        self.layers = square_layers(layers, WIDTH)
        self.sync_dist, self.seconds, self.rounds = sync_dist, seconds, 0
        self.trained: list[int] = []  # a counter in `training_step` would make every rank take every step
        self.spent, self.sent = dict.fromkeys(PHASES, 0.0), dict.fromkeys(PHASES, 0)
        self.current: tuple[str, float, int] | None = None

    def begin(self, phase: str) -> None:
        """End the current phase, and begin another one."""
        if self.current is not None:
            name, since, sent = self.current
            self.spent[name] += time.monotonic() - since
            self.sent[name] += bytes_sent() - sent
        self.current = phase, time.monotonic(), bytes_sent()

    def training_step(self, batch: Tensor, index: int) -> Tensor:
        self.trained.append(len(batch))
        self.log("loss", loss := self.layers[0].bias.sum(), sync_dist=self.sync_dist)
        return loss

    def validation_step(self, batch: Tensor, index: int) -> None:
        self.log("val", self.layers[0].bias.sum(), sync_dist=True, batch_size=1)

    def configure_optimizers(self) -> Noise:
        return Noise(self.parameters(), {"lr": 1.0, "seconds": self.seconds})

    def on_train_epoch_start(self) -> None:
        self.begin("steps")

    def on_validation_model_zero_grad(self) -> None:
        self.begin("validations")

    def on_train_epoch_end(self) -> None:
        self.begin("checkpoints_and_end")

    def on_train_end(self) -> None:
        self.rounds = len(getattr(getattr(self.trainer.strategy, "exchange", None), "record", ()))


class Counting(Layers):
    """Logs more in every tenth step, so that every rank takes every step."""

    def training_step(self, batch: Tensor, index: int) -> Tensor:
        if self.global_step % 10 == 0:
            self.log("index", float(index), sync_dist=self.sync_dist)
        return super().training_step(batch, index)


class LocalLogger(RankTensorBoardLogger):
    """Keeps each rank's scalars on its own node: the baseline for the cost of sending them to rank 0."""

    def _start_shipping(self, strategy: Any) -> None:
        pass


def fit(case: Case, options: dict[str, Any], seconds: float) -> dict[str, Any]:
    """Train one rank."""
    torch.manual_seed(0)
    largest, size = (case.sizes[0], case.sizes[int(os.environ["RANK"])]) if case.sizes else (1, 1)
    kind = Counting if "counts" in case.program else Layers
    module = kind(case.layers, "sync_dist" in case.program, seconds * size / largest)
    torch.seed()
    sampler = WeightedRandomSampler([1.0] * case.batches, case.batches) if "sampler" in case.program else None
    loader: DataLoader[Any] = DataLoader(torch.zeros(case.batches * largest), size, sampler=sampler)
    options = options | {"max_epochs": case.epochs, "logger": "logger" in case.program}
    if "metrics" in case.program:
        os.environ["NODE_FOLDER"] = str(options["default_root_dir"])  # a plain path would become that of rank 0
        logger = (LocalLogger if "local" in case.program else RankTensorBoardLogger)("$NODE_FOLDER")
        options |= {"logger": logger, "log_every_n_steps": 1, "callbacks": [GossipMonitor(every_n_steps=1)]}
        # The imports leave a full collection due. It would take 0.7 % of a run, in a phase that differs between cases.
        gc.collect()
    if "max_time" in case.program:
        options["max_time"] = {"hours": 10}
    if "stream" in case.program:
        loader, steps = DataLoader(Endless()), case.batches // len(case.machines)
        options |= {"max_steps": case.epochs * steps, "val_check_interval": steps}
    trainer = pl.Trainer(**options)
    module.begin("start")
    seconds = timed_fit(trainer, module, loader, DataLoader(torch.zeros(4)))
    module.begin("start")
    outside = (sum(module.sent.values()) - module.sent["steps"]) / sum(p.nbytes for p in module.parameters())
    counts = {"batches": sum(module.trained) / largest, "rounds": module.rounds, "models_outside_rounds": outside}
    return {"seconds": seconds} | counts | module.spent


def planned(case: Case) -> float:
    """Return the planner's ratio to one node; it knows neither lost packets nor a rate that changes."""
    step_ms, weights = [1e3 * case.step * factor for factor in case.machines], case.layers * WIDTH * (WIDTH + 1)
    workload = Workload(weights, len(step_ms), case.link.mbit, step_ms[0], case.link.round_trip_ms / 2, 1, "int4")
    return speedups(workload, Training(step_ms, case.epochs * case.batches, case.epochs))[-1].same_samples


def measure(names: list[str], args: argparse.Namespace) -> None:
    """Append the rows that are missing."""
    if args.again and (rows := read(args.out)):
        write(args.out, list(rows[0]), [row for row in rows if row["case"] not in names])
    for repetition, name in itertools.product(range(args.repetitions), names):
        if not find(read(args.out), key := {"repetition": repetition, "case": name}):
            case = replace(CASES[name], batches=args.batches or CASES[name].batches)
            steps = [case.step * factor for factor in case.machines]
            half = case.epochs / 2 * case.batches / sum(1 / step for step in steps) if case.falls else None
            elastic, strategy = "min_replicas" in case.program, {"load_balancing": "dealt" in case.program or None}
            row = key | on_nodes(partial(fit, case), steps, case.link, half, elastic, strategy)
            row["batches"] = round(row["batches"])
            append(args.out, [row])
            print(row, flush=True)


def cells(rows: list[Row], name: str) -> list[str]:
    """Return the table's row of a case."""
    case, own = CASES[name], [row for row in find(rows, {"case": name}) if row["start"]]
    seconds = [f"{median(float(row[phase]) for row in own):.1f}" if own else "" for phase in PHASES]
    plan = "" if len(case.machines) == 1 or case.falls else f"{planned(case):.2f}"
    return [name, median_and_range(faster(rows, name)), plan, *seconds]


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--cases", type=listed(str), default=["*"], help=f"names or patterns, of: {', '.join(CASES)}")
    add("--repetitions", type=at_least(1), default=3, help="number of times that each run is measured")
    add("--batches", type=at_least(4), help="batches per epoch, in place of each case's number")
    add("--again", action="store_true", help="first remove the existing rows of these cases")
    add("--out", type=csv_file, default=RESULTS / "second_machine_samples.csv", help="existing rows are kept")
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    if unknown := [pattern for pattern in args.cases if not any(fnmatch(name, pattern) for name in CASES)]:
        parser.error(f"--cases: {unknown[0]!r} matches none of {', '.join(CASES)}")
    if not args.table:
        with exiting():
            measure([name for name in CASES if any(fnmatch(name, pattern) for pattern in args.cases)], args)
    rows = read(args.out)
    table = [cells(rows, name) for name in CASES if find(rows, {"case": name})]
    show("times as fast as one node alone, and seconds", ("case", "measured", "planned", *PHASES), table)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
