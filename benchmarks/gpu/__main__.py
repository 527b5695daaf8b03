"""Measure the step times of gossip on one GPU. ``make test-gpu`` checks the results.

    python -m benchmarks.gpu --results-dir logs/results  # exits with status 2 if there is no GPU
    # the same on the CPU with small models, as in the tests
    python -m benchmarks.gpu --rehearse --results-dir logs/results

Two ranks share the first GPU. Rows are printed, and appended to ``gpu_speed.csv`` in the results.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import torch

from benchmarks import RESULTS
from benchmarks.gpu import rows, speed
from benchmarks.shared.options import make_parser
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.results_dir import add_results_dir

_SECONDS = 150.0
"""Time limit of one model."""


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--rehearse", action="store_true", help="run on the CPU, with small models")
    add("--rounds", type=int, default=5, help="maximum number of rounds")
    add("--seconds", type=float, default=45.0, help="time for each model")
    add("--results", type=Path, default=RESULTS)
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without measuring")
    return parser.parse_args(argv)


def main(argv: list[str] | None = None) -> int:
    arguments = parse_arguments(argv)
    if arguments.table:
        rows.print_tables(arguments.results)
        return 0
    if not arguments.rehearse and not has_gpu():
        print(
            "There is no GPU that torch can use: nothing was measured. `--rehearse` runs on the CPU.", file=sys.stderr
        )
        return 2
    device = torch.device("cpu") if arguments.rehearse else torch.device("cuda", 0)
    with tempfile.TemporaryDirectory(prefix="lightning-gossip-gpu-") as tempfile.tempdir:  # of all ranks, which fork
        for model in speed.tasks(arguments.rehearse):
            run_ranks(speed.RANKS, partial(_measure, model, arguments, device), _SECONDS)
    rows.print_tables(arguments.results)
    return 0


def has_gpu() -> bool:
    """Check for a GPU in a new process, because this one must not use CUDA before it forks."""
    code = "import torch, sys; sys.exit(not torch.cuda.is_available())"
    return subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def _measure(model: str, arguments: argparse.Namespace, device: torch.device) -> None:
    torch.set_num_threads(1)
    torch.set_float32_matmul_precision("high")
    file = speed.temporary_file()
    speed.measure(device, model, arguments.rehearse, arguments.rounds, arguments.seconds, file)
    if int(os.environ["RANK"]) == 0:
        speed.summarize(file, rows.machine(device), model, speed.RANKS, arguments.results)


if __name__ == "__main__":
    sys.exit(main())
