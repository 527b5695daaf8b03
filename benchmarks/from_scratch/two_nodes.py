"""Wall-clock time until AlexNet reaches 60 and 65 % on CIFAR-10: one node against two, with one core each.

    make benchmark  # one seed of gossip, Downpour, one node and the limit; at 100 Mbit/s as root, else on loopback
    sudo python -m benchmarks.from_scratch.two_nodes --all --tune --data-dir DIR --results-dir logs/results
    python -m benchmarks.from_scratch.two_nodes --table  # print and plot the stored results

The runs of a seed take turns, so that they meet the same speed of the host. They are stored together, so an interrupted
command repeats its last seed. benchmarks/from_scratch/README.md has the method.
"""

import math
import os
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Any

import torch

from benchmarks import RESULTS
from benchmarks.from_scratch import tuning
from benchmarks.from_scratch.curves import (
    BEST_PEER,
    LIMIT,
    NO_EXCHANGE,
    ONE_MODEL,
    ORTHOGONALIZED_NODE,
    PLAIN_NODE,
    TARGET,
    TARGETS,
    curves,
    is_slower,
    median_curve,
    speedups,
    to_target,
    with_limit,
)
from benchmarks.from_scratch.ratios import grouped
from benchmarks.from_scratch.timed_runs import (
    ALONE,
    LINKS,
    METHODS,
    TASK,
    TimedRun,
    training,
)
from benchmarks.shared.namespaces import check_requirements, exiting
from benchmarks.shared.options import add_cifar10_dir, listed, make_parser, one_of
from benchmarks.shared.plots import COLOURS, Axes, Figure, draw, new_figure
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read
from benchmarks.shared.tables import median_and_range, show

SHORT = [
    *("alone-outer", "elastic-outer", "downpour-outer", ONE_MODEL, NO_EXCHANGE),
    *("alone-outer-orthogonalized", "elastic-outer-orthogonalized"),
]
BASELINES = ["ddp", BEST_PEER]
SEEDS = [3, 4, 5]
LIMITED = ("elastic-outer", "elastic-outer-int8", "elastic-plain", "downpour-outer", "downpour-plain", *BASELINES)
"""The methods that have a share of the limit. With ``orthogonalize``, a model learns more from a batch."""

LABELS = {name: method.label for name, method in METHODS.items()} | {LIMIT: "the limit of two nodes"}
HEAD = ("method", "link", "lr", "reached", "seconds", "batches")
RATIOS = ("speedup", "share of the limit", "vs PowerSGD", "vs node with orthogonalize")
TUNING = "time_to_accuracy_tuning.csv"
TURN = 8.0
"""Seconds for which a run trains while the others are suspended. It is evaluated after each turn."""
TURN_BATCHES = 512
"""The turn of ``ONE_MODEL``, about as many as gossip's. Only its batches count, so it can run on a busy host."""
RATE_TURNS = 5
"""The turns of ``NO_EXCHANGE``, of which only the speed counts."""

PLOTTED = {
    "alone": ("One node", "0.1"),
    LIMIT: ("The limit of two nodes", "0.5"),
    "elastic-outer": ("Gossip with outer momentum", COLOURS[0]),
    "downpour-outer": ("Downpour with outer momentum", COLOURS[1]),
    "power-sgd": ("DDP with PowerSGD", COLOURS[3]),
    "ddp": ("DDP", COLOURS[2]),
}
"""The label and the colour of each method in the plot. The first stands for the faster node of ``PLAIN_NODE``."""


def measure(runs: list[TimedRun], stored: list[Row], limit: float, data_dir: Path | None) -> list[dict[str, Any]]:
    """Let the runs of one seed take turns, and return their rows.

    A run ends at the target or after ``limit`` seconds. Plain DDP also ends if it falls behind the single node,
    which is one of ``runs`` or of the seed's ``stored`` rows. PowerSGD is close enough that noise would end it.
    """
    train, test = TASK.data(data_dir)
    held_out = test.part(torch.arange(0, len(test.labels), 2))
    rows: list[dict[str, Any]] = []
    with ExitStack() as stack:
        waiting = deque(stack.enter_context(training(run, train)) for run in runs)
        while waiting:
            fit = waiting.popleft()
            method = fit.run.method
            if method == ONE_MODEL:
                fit.advance(fit.batches + TURN_BATCHES, limit)
            else:
                fit.advance(math.inf, min(fit.seconds + TURN, limit))
            accuracy = fit.accuracy(held_out)
            print(f"{fit.seconds:6.0f} s {fit.batches:6} batches {accuracy:6.1%}  {METHODS[method].label}", flush=True)
            rows.append(asdict(fit.run) | {"seconds": fit.seconds, "batches": fit.batches, "accuracy": accuracy})
            if not (fit.has_diverged or fit.seconds >= limit or _is_decided(rows[-1], stored + rows)):
                waiting.append(fit)
    return rows


def _is_decided(point: Row, of_seed: list[Row]) -> bool:
    """Whether the run whose last row is ``point`` needs no further turn."""
    if point["method"] == NO_EXCHANGE:
        return float(point["seconds"]) >= RATE_TURNS * TURN
    if point["method"] == "ddp" and any(is_slower(point, node) for node in _fastest_node(of_seed)):
        return True
    return float(point["accuracy"]) >= TARGET


def cells(methods: list[str], links: list[str]) -> list[tuple[str, str]]:
    """Return the pairs of a method and a link, with the single nodes first."""
    pairs = [(method, link) for link in links for method in methods if method not in ALONE]
    return [(method, "") for method in ALONE if method in methods] + pairs


def lines(rows: list[Row], target: float = TARGET) -> Iterator[tuple[str, ...]]:
    """Yield the cells under ``HEAD`` and ``RATIOS``, with the median and the range over the seeds."""
    rows = with_limit(rows)
    for method, link in cells([name for name in LABELS if name not in (ONE_MODEL, NO_EXCHANGE)], list(LINKS)):
        if not (runs := curves(rows, method, link)):
            continue
        reached = sum(math.isfinite(to_target(curve, target=target)) for curve in runs)
        name = LABELS[method], LINKS.get(link, ""), runs[0][0]["lr"], f"{reached} of {len(runs)}"
        if reached:
            costs = ([to_target(run, column, target) for run in runs] for column in ("seconds", "batches"))
            baselines = PLAIN_NODE, [LIMIT] if method in LIMITED else [], [BEST_PEER], ORTHOGONALIZED_NODE
            ratios = (speedups(rows, method, link, *others, target=target) for others in baselines)
            yield *name, *(median_and_range(cost, ".0f") for cost in costs), *map(median_and_range, ratios)
        else:
            yield (
                *name,
                f"cut off after {median(float(curve[-1]['seconds']) for curve in runs):.0f}",
                "",
                *[""] * len(RATIOS),
            )


def figure(rows: list[Row]) -> Figure | None:
    """Return the median accuracy of the ``PLOTTED`` methods against time, with a panel for each link."""
    if not (links := [link for link in LINKS if find(rows, {"link": link})]):
        return None
    plot = new_figure(7.5, 4.2 * len(links))
    grid = plot.subplots(len(links), sharex=True, squeeze=False)
    for axes, link in zip(grid.flat, links, strict=True):
        _draw_panel(axes, with_limit(rows), link)
        axes.set_title(f"AlexNet on CIFAR-10: one node against two, {LINKS[link]}")
        axes.set_xlabel("wall-clock time since the start of fit (s)")
        axes.set_ylabel("held-out accuracy (%)")
    return plot


def _fastest_node(rows: list[Row]) -> list[list[Row]]:
    """Return the curve of the faster plain node for each seed."""
    nodes = [row for row in rows if row["method"] in PLAIN_NODE]
    return [min(grouped(of_seed, "method"), key=to_target) for of_seed in grouped(nodes, "seed")]


def _draw_panel(axes: Axes, rows: list[Row], link: str) -> None:
    axes.axhline(100 * TARGET, color="0.3", linewidth=0.8, linestyle=":")
    lowest = 0.4
    for method, (label, colour) in PLOTTED.items():
        runs = _fastest_node(rows) if method in ALONE else curves(rows, method, link)
        if not runs:
            continue
        seconds, accuracies = median_curve(runs)
        if method in LIMITED and accuracies[-1] >= TARGET and (shares := speedups(rows, method, link, LIMIT)):
            label += f": {median(shares):.0%} of the limit"
        axes.plot(seconds, 100 * accuracies, {"alone": "--", LIMIT: "-."}.get(method, "-"), color=colour, label=label)
        end = seconds[-1], 100 * accuracies[-1]
        text = f"{seconds[-1]:.0f} s" if accuracies[-1] >= TARGET else "cut off"
        axes.plot(*end, "o" if accuracies[-1] >= TARGET else "x", color=colour)
        side = "right" if method == LIMIT else "center"  # gossip ends just after it
        axes.annotate(text, end, xytext=(-6 * (method == LIMIT), 6), textcoords="offset points", ha=side, color=colour)
        lowest = min(lowest, accuracies[-1] - 0.05)
    axes.set_xlim(left=0)
    axes.set_ylim(100 * lowest, 100 * TARGET + 4)
    if axes.get_legend_handles_labels()[0]:
        axes.legend(loc="lower right")


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--all", action="store_true", help="default to three seeds at 100 Mbit/s, and also DDP and PowerSGD")
    add("--methods", type=listed(one_of(METHODS)), help=f"in place of {','.join(SHORT)}")
    add("--links", type=listed(one_of(LINKS)), help="loopback, or Mbit/s; in place of 100 for root and else loopback")
    add("--seeds", type=listed(int), help=f"seeds of the initial weights and the data order, in place of {SEEDS[0]}")
    add("--seconds", type=float, default=1200.0, help="after which a run is cut off")
    add("--tune", action="store_true", help="search for the learning rates instead of using the committed search")
    add_cifar10_dir(parser)
    add_results_options(parser, RESULTS / "time_to_accuracy.csv")
    args = parser.parse_args(arguments)
    methods = args.methods or ([*SHORT, *BASELINES] if args.all else SHORT)
    links = args.links or ["100" if args.all or os.geteuid() == 0 else "loopback"]
    search = (args.out.parent if args.tune else RESULTS) / TUNING
    with exiting():
        for seed in () if args.table else args.seeds or (SEEDS if args.all else SEEDS[:1]):
            stored = find(read(args.out), {"seed": seed})
            if not (missing := [cell for cell in cells(methods, links) if not curves(stored, *cell)]):
                continue
            if any(link.isdigit() for _, link in missing):
                check_requirements()
            runs = [TimedRun(name, link, tuning.tuned_lr(name, search, args.data_dir), seed) for name, link in missing]
            print(f"Seed {seed}: {len(runs)} runs take turns of {TURN:g} s", flush=True)
            if any(row["method"] != ONE_MODEL for row in stored):
                print("Its stored runs take no part. To compare all side by side, pass a new --results-dir.")
            append(args.out, measure(runs, stored, args.seconds, args.data_dir), digits=5)
    for target in TARGETS:
        table = list(lines(read(args.out), target))
        show(f"Time to {target:.0%} accuracy", HEAD, (line[: len(HEAD)] for line in table))
        show("Relative speed", (*HEAD[:2], *RATIOS), (line[:2] + line[len(HEAD) :] for line in table))
    draw({args.out.with_suffix(".png"): lambda: figure(read(args.out))}, dpi=150)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
