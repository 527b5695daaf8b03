"""Reproduce the tables and plots of arXiv:1812.02407 with this package's examples, and compare the numbers.

    python -m benchmarks.thesis --table mnist-alpha0.5-w4 --data-dir DIR --results-dir logs/results
    python -m benchmarks.thesis --rows EG-4-0.031,GS-4-0.031 --seeds 1235,1236 --data-dir DIR --results-dir logs/results
    python -m benchmarks.thesis --plots-only  # draw the existing results without training

A row is one run of ``examples/mnist.py`` or ``cifar10.py``, whose log begins with its command line. Existing rows in
``thesis_<experiment>.csv`` are not run again, and an interrupted run resumes from its last epoch. The ResNet-18
of full width needs a GPU. With fewer GPUs than workers, the workers share them.
"""

import argparse
import fcntl
import json
import os
import shlex
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from common.image_data import SOURCES, DataNotFoundError, prepare

from benchmarks import EXAMPLES, RESULTS, ROOT
from benchmarks.shared.options import at_least, listed, make_parser
from benchmarks.shared.processes import exit_on
from benchmarks.shared.processes import run as run_command
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.thesis import results as thesis_results
from benchmarks.thesis.checks import check
from benchmarks.thesis.comparison import compare
from benchmarks.thesis.figures import draw_figures
from benchmarks.thesis.plots import draw
from benchmarks.thesis.progress import Progress
from benchmarks.thesis.results import Key
from benchmarks.thesis.rows import EXPERIMENTS, METHODS, SEED, SHORT_EPOCHS, TABLES, Experiment, Row, parse
from benchmarks.thesis.table import as_markdown


class RowFailed(Exception):
    """The run of a row failed."""


def parse_arguments() -> argparse.Namespace:
    parser = make_parser(__spec__, __doc__)
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--table", choices=TABLES, help="all rows of a table")
    what.add_argument("--rows", type=listed(parse), metavar="ID,ID", help="ids of rows of --experiment")
    what.add_argument(
        "--plots-only", action="store_true", help="draw and check the existing results of all experiments"
    )
    add = parser.add_argument
    add("--experiment", choices=EXPERIMENTS, default="mnist", help="experiment of --rows")
    add("--seeds", type=listed(int), default=[SEED], help="by default the seed of the thesis")
    add("--epochs", type=at_least(1), help="number of epochs; None: as in the thesis, except for mnist-short")
    add("--data-dir", type=Path, help="folder with the data; downloaded by default")
    add("--work-dir", type=Path, default=ROOT / "logs" / "thesis", help="event files, checkpoints, output of the runs")
    add("--results", type=Path, default=RESULTS, help="folder of tables and plots")
    add_results_dir(parser)
    add("--share-device", action="store_true", help="use only the first GPU, even if there are more")
    add("--timeout", type=float, default=7200.0, help="--timeout of the examples, in seconds")
    return parser.parse_args()


def command(
    experiment: Experiment, row: Row, key: Key, work_dir: Path, data_dir: Path | None, timeout: float
) -> list[str]:
    """Return the command line that trains a row, and resumes it after an interruption."""
    _, seed, epochs = key
    options = ["--seed", f"{seed}", "--epochs", f"{epochs}", "--data-shares", "fixed", "--timeout", f"{timeout:g}"]
    if data_dir is not None:
        options += ["--data-dir", f"{data_dir}"]
    options += ["--log-dir", f"{work_dir}", "--run-id", run_id(key), "--summary", f"{summary_file(work_dir, key)}"]
    options += [] if "--accelerator" in experiment.options else ["--accelerator", "cpu"]
    if row.method == "OM":
        options += experiment.without_momentum
    return [sys.executable, str(EXAMPLES / experiment.script), *row.options, *experiment.options, *options, "--resume"]


def run_id(key: Key) -> str:
    """Return the name of a row's run."""
    return "{}_seed{}_epochs{}".format(*key)


def summary_file(work_dir: Path, key: Key) -> Path:
    return work_dir / f"{run_id(key)}.json"


def train(experiment: Experiment, row: Row, key: Key, arguments: argparse.Namespace, progress: Progress) -> None:
    """Run a row to its end and add it to the results.

    Raises:
        RowFailed: if the run's exit code is not 0.
    """
    work_dir = arguments.work_dir / experiment.name
    logs = work_dir / Path(experiment.script).stem / run_id(key)
    work_dir.mkdir(parents=True, exist_ok=True)
    line = command(experiment, row, key, work_dir, arguments.data_dir, arguments.timeout)
    if arguments.share_device:
        first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
        line = ["env", f"CUDA_VISIBLE_DEVICES={first_gpu}", *line]
    output = work_dir / f"{run_id(key)}.log"
    print(f"{row.id}: starting {row.workers} ranks. Command and output: {output}", flush=True)
    with output.open("ab", buffering=0) as stream:
        stream.write(f"{shlex.join(line)}\n".encode())
        if code := run_command(line, stream, poll=progress.follow(row.id, output)):
            raise RowFailed(f"{run_id(key)} ended with exit code {code}; its output is in {output}")
    summary = json.loads(summary_file(work_dir, key).read_text())
    result = as_line(row, key, summary)
    thesis_results.add(
        arguments.results, experiment.name, result, thesis_results.read_curve(logs, key, summary["bytes_sent_per_rank"])
    )
    print(f"{row.id}: mean test accuracy {result['mean_over_ranks']:.2%}", flush=True)


def as_line(row: Row, key: Key, summary: dict[str, Any]) -> dict[str, object]:
    """Return a row of the results from the summary of its run."""
    accuracies = summary["test_accuracy"]
    of_row = [METHODS[row.method][0], row.workers, row.probability, row.period, row.alpha]
    spread = [accuracies[0], sum(accuracies) / len(accuracies), min(accuracies), max(accuracies)]
    figures = [round(value, 6) for value in [*spread, summary["consensus_test_accuracy"]]]
    rest = [round(summary["seconds"], 1), round(summary["bytes_sent_per_rank"]), summary["version"]]
    values = [row.id, *of_row, *key[1:], summary["updates"], *figures, *rest]
    return dict(zip(thesis_results.COLUMNS, values, strict=True))


@contextmanager
def only_one(work_dir: Path) -> Iterator[None]:
    """Prevent a second run of this benchmark in the same folder.

    Raises:
        SystemExit: if there is one.
    """
    work_dir.mkdir(parents=True, exist_ok=True)
    with (work_dir / "lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"another run uses {work_dir}: choose another --results-dir")
        yield


def report(experiment: Experiment, folder: Path) -> None:
    """Draw the plots, write the table, and print it with the checks."""
    results = thesis_results.load(folder, experiment.name, experiment.reference)
    if results.rows.empty:
        return
    table = as_markdown(experiment, results)
    (folder / f"thesis_{experiment.name}.md").write_text(table)
    print(table)
    if experiment.name == "mnist" and (results.rows["epochs"] == experiment.epochs).any():
        draw_figures(results, folder)
        for outcome in check(results, experiment.epochs):
            print(outcome)
    draw(experiment, results, folder)


def check_gpu(experiment: Experiment) -> None:
    """Exit with a message if the experiment needs a GPU, and there is none."""
    if "cuda" in experiment.options and not torch.cuda.device_count():
        sys.exit(f"{experiment.title}: the rows need a GPU, and torch sees none")


def check_outer_momentum(experiment: Experiment, rows: Sequence[Row]) -> None:
    """Exit with a message if a row needs an optimizer without momentum, and the experiment has none."""
    for row in rows:
        if row.method == "OM" and experiment.without_momentum is None:
            allowed = ", ".join(name for name, other in EXPERIMENTS.items() if other.without_momentum)
            sys.exit(f"row {row.id!r} needs one of the experiments {allowed}, got {experiment.name}")


def fetch_data(experiment: Experiment, data_dir: Path | None) -> None:
    """Download the data if needed, or exit with a message that a row would leave only in its log."""
    try:
        prepare(SOURCES[Path(experiment.script).stem], data_dir)
    except DataNotFoundError as error:
        sys.exit(f"{error}\nWith make, DATA_DIR=DIR sets --data-dir.")


def run(experiment: Experiment, rows: Sequence[Row], arguments: argparse.Namespace) -> bool:
    """Run the missing rows one after the other; return whether all succeeded."""
    good, folder = True, arguments.results
    epochs = arguments.epochs or SHORT_EPOCHS.get(arguments.table, experiment.epochs)
    wanted = {(row.id, seed, epochs): row for seed in arguments.seeds for row in rows}
    with only_one(arguments.work_dir / experiment.name):
        finished = thesis_results.finished(folder, experiment.name)
        missing = wanted.keys() - finished
        if missing:
            fetch_data(experiment, arguments.data_dir)
        progress = Progress(len(missing), epochs)
        for key, row in wanted.items():
            if key in finished:
                print(f"{run_id(key)}: exists already", flush=True)
                continue
            try:
                train(experiment, row, key, arguments, progress)
            except RowFailed as error:
                good = False
                print(f"{error}", file=sys.stderr, flush=True)
    is_own = folder.resolve() != RESULTS
    if not (is_own and arguments.table in SHORT_EPOCHS):
        report(experiment, folder)
    if is_own:
        own, stored = (thesis_results.load(path, experiment.name, experiment.reference) for path in (folder, RESULTS))
        compare(experiment, list(wanted), own, stored, folder)
    if not missing:
        report_if_all_skipped(folder)
    return good


def main() -> None:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, exit_on)
    if arguments.plots_only:
        for experiment in EXPERIMENTS.values():
            report(experiment, arguments.results)
        return
    name, ids = TABLES[arguments.table] if arguments.table else (arguments.experiment, [])
    rows = [parse(row_id) for row_id in ids] if arguments.table else arguments.rows
    check_gpu(EXPERIMENTS[name])
    check_outer_momentum(EXPERIMENTS[name], rows)
    try:
        if not run(EXPERIMENTS[name], rows, arguments):
            sys.exit(1)
    except KeyboardInterrupt:
        print("\nInterrupted. Run the same command again to resume.", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
