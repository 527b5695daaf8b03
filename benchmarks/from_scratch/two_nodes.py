"""Wall-clock time until AlexNet reaches 65 % on CIFAR-10: one node against two, with one core each.

    make benchmark  # one seed of gossip, Downpour and one node; at 100 Mbit/s as root, otherwise on loopback
    sudo python -m benchmarks.from_scratch.two_nodes --all --tune --data-dir DIR --results-dir logs/results
    python -m benchmarks.from_scratch.two_nodes --table  # print and plot the stored results

All methods run with one seed before any runs with the next. benchmarks/from_scratch/README.md has the method.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from dataclasses import asdict
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

import torch

from benchmarks import RESULTS
from benchmarks.from_scratch import tuning
from benchmarks.from_scratch.curves import TARGET, curves, is_slower, speedups, to_target
from benchmarks.from_scratch.timed_runs import ALONE, LINKS, METHODS, TASK, TimedRun, training
from benchmarks.shared.namespaces import check_requirements, exiting
from benchmarks.shared.options import csv_file, listed, make_parser, one_of
from benchmarks.shared.plots import COLOURS, Figure, draw, new_figure, panels
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read
from benchmarks.shared.tables import median_and_range, show

SHORT = [*ALONE, "elastic", "downpour"]
BASELINES = ["ddp", "power-sgd"]
HEAD = ("method", "link", "lr", "reached", "seconds", "batches", "speedup", "vs node with orthogonalize")
TUNING = "time_to_accuracy_tuning.csv"
FIRST_EVALUATION = 20.0
"""Seconds of training before the first evaluation."""


def measure(run: TimedRun, alone: list[Row], limit: float, data_dir: Path | None) -> Iterator[dict[str, Any]]:
    """Yield the points of a run until it reaches the target, falls behind ``alone``, or has taken ``limit`` seconds."""
    train, test = TASK.data(data_dir)
    held_out, until = test.part(torch.arange(0, len(test.labels), 2)), FIRST_EVALUATION
    with training(run, train) as ranks:
        while True:
            ranks.advance(math.inf, min(until, limit))
            accuracy = ranks.accuracy(held_out)
            print(f"{ranks.seconds:8.0f} s {ranks.batches:6} batches {accuracy:7.1%}", flush=True)
            yield (point := {"seconds": ranks.seconds, "batches": ranks.batches, "accuracy": accuracy})
            if accuracy >= TARGET or ranks.has_diverged or ranks.seconds >= limit or is_slower(point, alone):
                return
            until = ranks.seconds * min(2.0, max(1.08, 1 + 7 * (TARGET - accuracy)))  # densest near the target


def cells(methods: list[str], links: list[str]) -> list[tuple[str, str]]:
    """Return the pairs of a method and a link, with the single nodes first."""
    pairs = [(method, link) for link in links for method in methods if method not in ALONE]
    return [(method, "") for method in ALONE if method in methods] + pairs


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield the cells under ``HEAD``, with the median and the range over the seeds."""
    for method, link in cells(list(METHODS), list(LINKS)):
        if not (runs := curves(rows, method, link)):
            continue
        reached = sum(math.isfinite(to_target(curve)) for curve in runs)
        name = METHODS[method][0], LINKS.get(link, ""), runs[0][0]["lr"], f"{reached} of {len(runs)}"
        if reached:
            costs = (median_and_range([to_target(run, what) for run in runs], ".0f") for what in ("seconds", "batches"))
            yield *name, *costs, *(median_and_range(speedups(rows, method, link, one)) for one in ALONE)
        else:
            yield *name, f"cut off after {median(float(curve[-1]['seconds']) for curve in runs):.0f}", "", "", ""


def figure(rows: list[Row]) -> Figure | None:
    """Return the accuracy of all runs against time, with a panel for each link."""
    if not (links := [link for link in LINKS if find(rows, {"link": link})]):
        return None
    plot = new_figure(max(8, 5 * len(links)), 4.2)
    legend = {}
    for axes, link in zip(all_axes := panels(plot, len(links)), links, strict=True):
        axes.axhline(100 * TARGET, color="0.3", linewidth=0.8, linestyle=":")
        for (method, (label, _)), colour in zip(METHODS.items(), ("0.1", "0.55", *COLOURS), strict=False):
            for curve in curves(rows, method, "" if method in ALONE else link):
                points = [float(row["seconds"]) for row in curve], [100 * float(row["accuracy"]) for row in curve]
                (legend[label],) = axes.plot(*points, "--" if method in ALONE else "-", color=colour, linewidth=1.3)
                if math.isinf(to_target(curve)):
                    axes.plot(points[0][-1], points[1][-1], "x", color=colour)
        axes.set(title=f"Two nodes, {LINKS[link]}", xlabel="wall-clock time since the start of fit (s)", xlim=(0, None))
    all_axes[0].set_ylabel("held-out accuracy (%)")
    plot.suptitle("AlexNet on CIFAR-10, one CPU core per node. Each line is a run, and × marks a cut-off.")
    plot.legend(legend.values(), legend, loc="outside lower center", ncols=3)
    return plot


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--all", action="store_true", help="default to three seeds, 1000 and 100 Mbit/s, and also DDP and PowerSGD")
    add("--methods", type=listed(one_of(METHODS)), help=f"in place of {','.join(SHORT)}")
    add("--links", type=listed(one_of(LINKS)), help="loopback, or Mbit/s; in place of 100 for root and else loopback")
    add("--seeds", type=listed(int), help="seeds of the initial weights and the data order, in place of 0")
    add("--seconds", type=float, default=1200.0, help="after which a run is cut off")
    add("--tune", action="store_true", help="search for the learning rates instead of using the committed search")
    add("--data-dir", type=Path, help="CIFAR-10, as for examples/cifar10.py; downloaded if left out")
    add("--out", type=csv_file, default=RESULTS / "time_to_accuracy.csv", help="stored runs are not repeated")
    add_results_dir(parser)
    add("--table", action="store_true", help="print and plot existing results without training")
    args = parser.parse_args(arguments)
    methods = args.methods or (SHORT + BASELINES if args.all else SHORT)
    links = args.links or (["100", "1000"] if args.all else ["100" if os.geteuid() == 0 else "loopback"])
    runs = [] if args.table else list(product(args.seeds or range(3 if args.all else 1), cells(methods, links)))
    with exiting():
        if any(link.isdigit() for _, (_, link) in runs):
            check_requirements()
        for number, (seed, (method, link)) in enumerate(runs, 1):
            if find(read(args.out), {"method": method, "link": link, "seed": seed}):
                continue
            lr = tuning.tuned_lr(method, (args.out.parent if args.tune else RESULTS) / TUNING, args.data_dir)
            print(f"Run {number} of {len(runs)}, seed {seed}: {METHODS[method][0]}", LINKS.get(link, ""), flush=True)
            run = TimedRun(method, link, lr, seed)
            alone = find(read(args.out), {"method": "alone", "seed": seed}) if method in BASELINES else []
            points = measure(run, alone, args.seconds, args.data_dir)
            append(args.out, [asdict(run) | point for point in points], digits=5)
    show(f"Time to {TARGET:.0%} accuracy", HEAD, lines(read(args.out)))
    draw({args.out.with_suffix(".png"): lambda: figure(read(args.out))}, dpi=150)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
