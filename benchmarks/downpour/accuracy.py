"""Compare the test accuracy of Downpour's server model with that of a single process: Iris, MNIST, CIFAR-10.

    python -m benchmarks.downpour.accuracy mnist --data-dir DIR [--workers 1 2 3] [--plot] --results-dir logs/results

A worker's learning rate is that of the single process divided by n_push, as in the DistBelief project. With
``--reduction mean`` the server averages the updates, and the rate is not divided. With MNIST and CIFAR-10 every worker
uses the whole training set in each epoch, in its own order. With Iris each worker has a fixed, equal shard of it, and
the batch is divided too. In both cases a worker makes as many steps per epoch as the single process.

If the learning rate falls on a plateau, the validation loss is checked after each pass of all workers together over the
training set, so as often per epoch as there are workers: an epoch of three workers is three passes. With ``--checks 1``
it is checked once per epoch, as in the project.

Some samples of the training set are held out for decisions during the training (when the learning rate falls) and
before it (``--lr``, ``--momentum``); the test set is not used for any decision.

Each run has one row in ``results/downpour_<data>.csv``, and its curve in ``results/downpour_<data>_curves.csv``.
Existing runs are not repeated, and an interrupted run resumes after its last complete epoch. ``seconds`` is wall-clock
time, on a node that may have done other work; ``cpu_seconds`` is a worker's processor time, including its helper
threads. ``--plot`` draws the existing curves without training.
"""

import argparse
import shutil
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import get_args

import lightning.pytorch as pl
import torch
from common.image_data import DataNotFoundError
from common.tensor_data import Sets

from benchmarks import RESULTS, ROOT
from benchmarks.downpour.experiments import EXPERIMENTS, Experiment
from benchmarks.downpour.plots import draw
from benchmarks.downpour.tables import gather, print_summary, table
from benchmarks.downpour.training import Training
from benchmarks.shared.machine import cores
from benchmarks.shared.options import at_least, make_parser
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read, write
from lightning_gossip.parameter_server.protocol import Reduction

WORK_DIR = ROOT / "logs" / "downpour"


@dataclass(frozen=True)
class Setting:
    """One run. ``lr`` is that of a single process, which has ``n_push`` 0; ``checks`` are validations per epoch."""

    workers: int
    n_push: int
    lr: float
    momentum: float
    epochs: int
    checks: int
    seed: int
    reduction: Reduction

    @property
    def worker_lr(self) -> float:
        """The initial learning rate of each process."""
        return self.lr / max(self.n_push, 1) if self.reduction == "sum" else self.lr

    @property
    def folder_name(self) -> str:
        """The settings as text. It leaves out the sum, so that runs from before ``--reduction`` resume."""
        return "-".join(f"{key}{value}" for key, value in asdict(self).items() if value != "sum")


def train(
    experiment: Experiment, setting: Setting, sets: Sets, timeout: timedelta, folder: Path
) -> tuple[dict[str, float], list[Row]]:
    """See :meth:`Training.run`."""
    pl.seed_everything(setting.seed, verbose=False)
    return Training(
        sets=sets,
        network=experiment.network(),
        shares=experiment.shares,
        batch=experiment.batch // (setting.workers if experiment.shares == "fixed" else 1),
        workers=setting.workers,
        n_push=setting.n_push,
        reduction=setting.reduction,
        lr=setting.worker_lr,
        momentum=setting.momentum,
        schedule=experiment.schedule,
        epochs=setting.epochs,
        checks=setting.checks,
        seed=setting.seed,
        curve=experiment.curves,
        timeout=timeout,
        folder=folder,
    ).run()


def make_options() -> argparse.ArgumentParser:
    """Return the parser: one command per experiment, each with its own defaults."""
    parser = make_parser(__spec__, __doc__)
    commands = parser.add_subparsers(dest="name", required=True, metavar="{" + ",".join(EXPERIMENTS) + "}")
    for name, experiment in EXPERIMENTS.items():
        command = commands.add_parser(name, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
        add = command.add_argument
        add("--workers", type=int, nargs="+", default=experiment.workers, help="1: a single process, without Downpour")
        add("--seeds", type=int, nargs="+", default=experiment.seeds, help="seeds of data split, weights and order")
        add("--epochs", type=at_least(1), default=experiment.epochs, help="epochs of a worker")
        add(
            "--lr",
            type=float,
            default=experiment.lr,
            help="learning rate of the single process; with --reduction sum, a worker has this / n_push",
        )
        add("--momentum", type=float, default=experiment.momentum, help="Nesterov momentum")
        add("--n-push", type=int, default=experiment.n_push, help="steps between two pushes, and between two pulls")
        add("--reduction", choices=get_args(Reduction), default="sum", help="how the server combines the updates")
        add(
            "--checks",
            type=at_least(1),
            default=None,
            help="validations per epoch; None: one per worker if the learning rate falls on a plateau, otherwise 1",
        )
        add("--data-dir", type=Path, default=None, help="as for the examples")
        add("--timeout", type=float, default=300, help="seconds to wait for a worker that does not answer")
        add(
            "--work-dir",
            type=Path,
            default=WORK_DIR,
            help="folder for checkpoints, from which an interrupted run resumes",
        )
        add("--out", type=Path, default=RESULTS, help="folder of the CSV files")
        add_results_dir(command)
        add(
            "--plot",
            action="store_true",
            help="draw and summarize existing runs with this momentum and at least --epochs epochs, without training",
        )
    return parser


def checks_of(experiment: Experiment, workers: int, checks: int | None) -> int:
    """Return the number of validations per epoch, with a default if ``--checks`` is missing."""
    return checks or (workers if experiment.schedule else 1)


def add_reduction(path: Path) -> None:
    """Add the column ``reduction`` to a file of version 0.9 or earlier, in which every server summed."""
    if (rows := read(path)) and "reduction" not in rows[0]:
        columns = list(rows[0])
        columns.insert(columns.index("seed") + 1, "reduction")
        write(path, columns, [row | {"reduction": "sum"} for row in rows])


def main(arguments: list[str] | None = None) -> None:
    """Run the missing parts of an experiment and print the results, or draw them."""
    parser = make_options()
    args = parser.parse_args(arguments)
    out, curves = (args.out / f"downpour_{args.name}{ending}.csv" for ending in ("", "_curves"))
    add_reduction(out)
    add_reduction(curves)
    try:
        if args.plot:
            show(args, curves)
        else:
            run(args, out, curves)
    except (DataNotFoundError, NothingToDrawError) as error:
        parser.error(str(error))
    if not args.plot:
        report_if_all_skipped(args.out)


class NothingToDrawError(Exception):
    """There are no rows that match the options."""


def show(args: argparse.Namespace, curves: Path) -> None:
    """Draw the rows of ``curves``, and print a table of their results.

    Raises:
        NothingToDrawError: without such rows.
    """
    experiment = EXPERIMENTS[args.name]
    rows = [
        row
        for row in find(read(curves), {"momentum": args.momentum})
        if int(row["checks"]) == checks_of(experiment, int(row["workers"]), args.checks)
        and int(row["epochs"]) >= args.epochs
    ]
    if not rows:
        raise NothingToDrawError(
            f"--plot draws the rows of {curves} with momentum {args.momentum:g} and at least {args.epochs} epochs, "
            "and there are none"
        )
    lines = gather(rows, experiment.lr)
    draw(args.name, lines, args.out)
    print(table(lines))


def run(args: argparse.Namespace, out: Path, curves: Path) -> None:
    """Train the missing runs, and print all results.

    Raises:
        DataNotFoundError: if there is no training data.
    """
    experiment = EXPERIMENTS[args.name]
    torch.set_num_threads(1)
    for seed in args.seeds:
        sets = experiment.load(seed, args.data_dir)
        for workers in args.workers:
            n_push, reduction = (args.n_push, args.reduction) if workers > 1 else (0, "sum")
            checks = checks_of(experiment, workers, args.checks)
            setting = Setting(workers, n_push, args.lr, args.momentum, args.epochs, checks, seed, reduction)
            if find(read(out), given := asdict(setting)):
                continue
            print(f"{args.name}: {given}", flush=True)
            folder = args.work_dir / f"{args.name}-{setting.folder_name}"
            result, points = train(experiment, setting, sets, timedelta(seconds=args.timeout), folder)
            if points:
                append(curves, [given | point for point in points])
                result |= {key: float(points[-1][key]) for key in ("seconds", "cpu_seconds", "staleness")}
            append(out, [given | result | {"cores": cores()}], digits=6)
            shutil.rmtree(folder, ignore_errors=True)  # there is none without checkpoints
    print_summary(read(out), [name for name in Setting.__annotations__ if name != "seed"])


if __name__ == "__main__":
    main()
