"""`examples/cifar10.py --devices 4 --period 8` over its 20 epochs, with and without `--orthogonalize`, beside DDP.

# 40 minutes per run; resumes after an interruption
python -m benchmarks.from_scratch.cifar10 --data-dir DIR --results-dir logs/results
python -m benchmarks.from_scratch.cifar10 --table  # print and plot the stored results

DDP's run is the row AR-4 of `benchmarks.thesis`, which trains the same example with the same seed.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from benchmarks import EXAMPLES, RESULTS, ROOT
from benchmarks.shared.options import add_cifar10_dir, listed, make_parser, one_of
from benchmarks.shared.plots import COLOURS, Figure, draw, draw_band, new_figure
from benchmarks.shared.processes import run
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read
from benchmarks.shared.tables import show
from benchmarks.thesis.results import read_curve

NAME = "from_scratch_cifar10"
OPTIONS = {"orthogonalized": ["--orthogonalize"], "plain": []}
LABELS = {"AR-4": "DDP", "plain": "gossip", "orthogonalized": "gossip with orthogonalize=True"}
COLUMNS = ("consensus_test_accuracy", "bytes_sent_per_rank")


def train(name: str, args: argparse.Namespace) -> None:
    """Train or resume a run, and store its results and its validation curve."""
    logs, summary_file = args.work_dir / "cifar10" / name, args.work_dir / f"{name}.json"
    command = [sys.executable, EXAMPLES / "cifar10.py", "--devices=4", "--period=8", *OPTIONS[name]]
    command += ["--accelerator=cpu", "--timeout=7200", "--resume", "--run-id", name]
    command += ["--log-dir", args.work_dir, "--summary", summary_file]
    command += ["--data-dir", args.data_dir] if args.data_dir else []
    if code := run(list(map(str, command)), sys.stdout.buffer):
        sys.exit(f"The run {name!r} ended with exit code {code}.")
    summary = json.loads(summary_file.read_text())
    curve = read_curve(logs, (name, summary["seed"], summary["epochs"]), summary["bytes_sent_per_rank"])
    append(args.results / f"{NAME}_curves.csv", curve)
    append(args.results / f"{NAME}.csv", [{"id": name} | {column: summary[column] for column in COLUMNS}])


def stored(folder: Path, suffix: str = "") -> list[Row]:
    """Return the rows of DDP and of the runs in ``folder``."""
    ddp = find(read(RESULTS / f"thesis_cifar10_alexnet{suffix}.csv"), {"id": "AR-4"})
    return ddp + read(folder / f"{NAME}{suffix}.csv")


def figure(curves: list[Row]) -> Figure:
    """Return the validation accuracy after each epoch: the mean and the range over the replicas."""
    plot = new_figure(6.8, 4.2)
    axes = plot.subplots()
    for (name, label), colour in zip(LABELS.items(), ("0.3", *COLOURS), strict=False):
        if rows := find(curves, {"id": name}):
            steps = [int(row["updates"]) for row in rows]
            mean, low, high = ([100 * float(row[column]) for row in rows] for column in ("mean", "min", "max"))
            gigabytes = float(rows[-1]["bytes_sent_per_rank"]) / 1e9
            axes.plot(steps, mean, color=colour, label=f"{label}, {gigabytes:.1f} GB sent per rank")
            draw_band(axes, steps, low, high, colour)
    axes.set(xlabel="steps", ylabel="validation accuracy of the replicas (%)")
    axes.set_title("AlexNet on CIFAR-10, four ranks, elastic gossip with period=8")
    axes.legend(loc="lower right", frameon=False)
    return plot


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--runs", type=listed(one_of(OPTIONS)), default=list(OPTIONS), help="stored runs are not repeated")
    add_cifar10_dir(parser)
    add("--work-dir", type=Path, default=ROOT / "logs" / "from_scratch", help="for event files and checkpoints")
    add("--results", type=Path, default=RESULTS, help="folder of the rows and the plot")
    add_results_dir(parser)
    add("--table", action="store_true", help="print and plot existing results without training")
    args = parser.parse_args()
    for name in () if args.table else args.runs:
        if not find(stored(args.results), {"id": name}):
            train(name, args)
    cells = [(LABELS[row["id"]], f"{float(row['consensus_test_accuracy']):.2%}") for row in stored(args.results)]
    show("CIFAR-10", ("run", "test accuracy of the consensus model"), cells)
    draw({args.results / f"{NAME}.png": lambda: figure(stored(args.results, "_curves"))})
    if not args.table:
        report_if_all_skipped(args.results)


if __name__ == "__main__":
    main()
