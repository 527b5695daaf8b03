"""Compare settings and lengths of runs with rare exchanges, with all replicas in one process.

    # DDP and DiLoCo on text
    python -m benchmarks.settings --steps 600,2400 --periods 1,25,100 --results-dir logs/results
    python -m benchmarks.settings --outer 1:0,1:0.5,0.7:0.9 --lrs 0.0015,0.003,0.005 --results-dir logs/results
    # elastic gossip
    python -m benchmarks.settings --peers matching,exponential --ranks 4,8,16,32 --results-dir logs/results
    # when rounds are; Muon in replicas
    python -m benchmarks.settings --rounds even,lr --optimizers adamw,muon --results-dir logs/results
    python -m benchmarks.settings --model alexnet --lrs 0.02 --data-dir DIR --results-dir logs/results  # images
    python -m benchmarks.settings --table  # print existing results

A round follows the package's own rules and schedules. On text, each replica has the batches that its rank has in
``python -m benchmarks.text``, and the same weights at the start. The losses are therefore those of real runs up to
rounding, for a third of the processor time. Existing rows are not computed again.
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from statistics import fmean

from common.image_data import DataNotFoundError

from benchmarks import RESULTS
from benchmarks.shared.options import at_least, listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import Row, find, read, without_origin
from benchmarks.shared.tables import show
from benchmarks.text.simulated import Run, against_ddp, train_all
from benchmarks.text.tasks import TASKS, Text
from lightning_gossip.rules.outer import OuterStep

FILE = "settings.csv"
NUMBERS = ("ranks", "steps", "period", "outer_lr", "outer_momentum", "outer_warmup", "momentum", "lr")
"""Columns by which the table is sorted."""
SAME = ("model", "optimizer", "steps", "seed", "after", "final_lr")
"""Columns in which a run must agree with DDP's for a comparison."""


def _outer(text: str) -> tuple[float, float, int]:
    lr, momentum, warmup = (*text.split(":"), "0", "0")[:3]
    outer = OuterStep(float(lr), float(momentum), int(warmup))
    return outer.lr, outer.momentum, outer.warmup


def runs(args: argparse.Namespace) -> Iterator[Run]:
    """Yield the runs that the options describe; DDP has neither period nor outer step."""
    optimizers = args.optimizers or [TASKS[args.model].optimizer]
    options = (args.seeds, args.steps, args.ranks, args.lrs, args.momenta, optimizers)
    for seed, steps, ranks, lr, momentum, optimizer in itertools.product(*options):
        replicas = lr, momentum, seed, args.after, args.final_lr
        if 1 in args.periods:
            yield Run(args.model, optimizer, "all", "float32", "even", ranks, steps, 1, 0, 1.0, 0.0, 0, *replicas)
        for period, delay, outer, peers, wire, rounds in itertools.product(
            args.periods, args.delays, args.outer, args.peers, args.wire, args.rounds
        ):
            if period == 1:
                continue
            run = Run(args.model, optimizer, peers, wire, rounds, ranks, steps, period, delay, *outer, *replicas)
            if delay >= period or (delay > 0 and rounds != "even"):
                print(f"Skipped, because rounds would overlap: {run}")
            elif peers != "all" and (wire, rounds) != ("float32", "even"):
                print(f"Skipped, because gossip has only even rounds in float32 here: {run}")
            else:
                yield run


def table(rows: list[Row], real: list[Row]) -> None:
    """Print the mean loss over seeds, and relative to DDP's lowest on the same data.

    Args:
        rows: the rows of this benchmark.
        real: the rows of ``benchmarks.text``, whose runs with DDP equal simulated ones.
    """
    ddp = [row | {"optimizer": "adamw", "final_lr": str(Text.final_lr)} for row in real if row["id"] == "ddp"]
    ddp += find(rows, {"period": 1})
    groups: dict[tuple[str, ...], list[Row]] = {}
    for row in rows:
        settings = tuple(value for key, value in without_origin(row).items() if key not in ("seed", "loss", "accuracy"))
        groups.setdefault(settings, []).append(row)
    shown = []
    for some in sorted(groups.values(), key=lambda some: (some[0]["model"], *(float(some[0][key]) for key in NUMBERS))):
        of = some[0]
        scheme = "DDP" if of["period"] == "1" else "DiLoCo" if of["peers"] == "all" else f"gossip, {of['peers']}"
        scheme += "" if of["wire"] == "float32" else f", {of['wire']}"
        scheme += "" if of["rounds"] == "even" else ", rounds by lr"
        scheme += "" if of["delay"] == "0" else f", delay {of['delay']}"
        scheme += "" if int(of["after"]) == TASKS[of["model"]].after else f", after {of['after']} updates of DDP"
        scheme += "" if float(of["final_lr"]) == TASKS[of["model"]].final_lr else f", lr falls to {of['final_lr']}"
        accuracies = [100 * float(row["accuracy"]) for row in some if row["accuracy"]]
        outer = f"{of['outer_lr']}:{of['outer_momentum']}"
        outer += "" if of["outer_warmup"] == "0" else f":{of['outer_warmup']}"
        shown.append([
            f"{of['model']}, {scheme}", of["ranks"], of["steps"], of["period"], outer,
            of["optimizer"], of["lr"], of["momentum"], *against_ddp(some, ddp, SAME),
            f"{fmean(accuracies):.1f}" if accuracies else "",
        ])  # fmt: skip
    head = (
        "scheme", "ranks", "steps", "period", "outer", "optimizer", "lr", "momentum", "seeds", "loss", "to DDP's", "%",
    )  # fmt: skip
    show("all replicas in one process", head, shown)


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--model", choices=tuple(TASKS), default="nano", help="nano and micro: text; alexnet: CIFAR-10")
    add("--data-dir", type=Path, help="folder with CIFAR-10; downloaded by default")
    add("--steps", type=listed(at_least(1)), default=[600], help="numbers of updates")
    add("--periods", type=listed(at_least(1)), default=[1, 25], help="updates between rounds; 1: DDP")
    add("--delays", type=listed(at_least(0)), default=[0], help="updates from a round's start to its application")
    add(
        "--outer",
        type=listed(_outer),
        default=[(0.7, 0.9, 0)],
        help="outer steps as lr:momentum:warmup; 1:0 is LocalSGD",
    )
    add("--wire", type=listed(one_of(("float32", "int8", "int4"))), default=["float32"], help="dtypes of transfers")
    add("--peers", type=listed(str), default=["all"], help="all: LocalSGD and DiLoCo; else partners of elastic gossip")
    add(
        "--rounds", type=listed(one_of(("even", "lr"))), default=["even"], help="lr: more rounds at high learning rates"
    )
    add(
        "--optimizers",
        type=listed(one_of(("adamw", "muon", "sgd"))),
        help="inner optimizers; the task's own by default",
    )
    add("--lrs", type=listed(float), default=[3e-3], help="learning rates of the replicas")
    add("--momenta", type=listed(float), default=[0.9], help="AdamW's beta1, or SGD's momentum, in the replicas")
    add("--ranks", type=listed(at_least(1)), default=[4], help="numbers of replicas")
    add("--seeds", type=listed(int), default=[0], help="seeds of the order of the data")
    add("--after", type=at_least(0), help="updates with DDP before the run; 600 for text by default, 0 for images")
    add("--final-lr", type=float, help="learning rate at the end, relative to --lrs; by default 0.1 for text, else 0")
    add("--out", type=Path, default=RESULTS, help="folder of the results")
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    usual = TASKS[args.model].after
    if args.after and not usual:
        parser.error(f"--after must be 0 with --model {args.model}, which starts from random weights; got {args.after}")
    args.after = usual if args.after is None else args.after
    args.final_lr = TASKS[args.model].final_lr if args.final_lr is None else args.final_lr
    if not 0 <= args.final_lr <= 1:
        parser.error(f"--final-lr must be from 0 to 1, got {args.final_lr}")
    file = args.out / FILE
    if not args.table:
        try:
            task = TASKS[args.model](args)
        except DataNotFoundError as error:
            parser.error(str(error))
        existing = read(file)
        train_all([(asdict(run), run) for run in runs(args) if not find(existing, asdict(run))], task, file)
    table(read(file), read(args.out / "text.csv"))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
