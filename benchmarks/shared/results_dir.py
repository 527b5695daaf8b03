"""``--results-dir``, which keeps a user's measurements apart from the committed ones."""

import argparse
import time
from pathlib import Path
from typing import Any

from benchmarks import RESULTS
from benchmarks.shared.options import csv_file

_STARTED = time.time()


class _MoveDefaults(argparse.Action):
    """Moves the default paths of the other options into the given folder."""

    def __call__(self, parser: argparse.ArgumentParser, args: argparse.Namespace, folder: Any, *_: Any) -> None:
        if folder.is_file():
            parser.error(f"--results-dir must be a folder, and {folder} is a file")
        folder = folder.resolve()  # ranks may run in another directory
        folder.mkdir(parents=True, exist_ok=True)
        for name, path in list(vars(args).items()):
            if not isinstance(path, Path) or path is not parser.get_default(name):
                continue
            if path.is_relative_to(RESULTS):
                setattr(args, name, folder / path.relative_to(RESULTS))
            elif name == "work_dir":  # otherwise a new measurement would resume the finished runs of an earlier one
                setattr(args, name, folder / "runs" / path.name)


def add_results_dir(parser: argparse.ArgumentParser) -> None:
    """Add ``--results-dir`` to the options of a benchmark."""
    parser.add_argument(
        "--results-dir",
        type=Path,
        action=_MoveDefaults,
        default=argparse.SUPPRESS,
        metavar="DIR",
        help="folder for your own results and runs, such as logs/results. Without it, the committed results are used,"
        " and only what they lack is measured",
    )


def add_results_options(parser: argparse.ArgumentParser, file: Path) -> None:
    """Add ``--out``, ``--results-dir`` and ``--table`` to a benchmark whose rows go to ``file`` by default."""
    parser.add_argument("--out", type=csv_file, default=file, help="file of the rows; stored runs are not repeated")
    add_results_dir(parser)
    parser.add_argument("--table", action="store_true", help="show the stored results without training")


def report_if_all_skipped(results: Path) -> None:
    """Say how to measure again if this command has added nothing to ``results``, a CSV file or a folder of them."""
    files = results.glob("*.csv") if results.is_dir() else [results]
    changed = [file.stat().st_mtime for file in files if file.exists()]
    if changed and max(changed) < _STARTED:
        print(
            f"Nothing was measured, because {results} has these results already. To measure again, pass a new folder,"
            f" such as --results-dir logs/results-{time.strftime('%m%d-%H%M')}"
        )
