"""Measure gossip on one GPU: step times and a profile. ``make test-gpu`` checks the results.

    python -m benchmarks.gpu                 # exits with status 2 if there is no GPU
    python -m benchmarks.gpu --rehearse      # the same on the CPU with small models, as in the tests

To train the thesis' CIFAR-10 rows with ranks that share a GPU, use ``python -m benchmarks.thesis --share-device``.

Rows are printed, and appended to ``gpu_speed.csv`` and ``gpu_profile.csv`` in the results. The exit status is 1 if a
part has failed.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch

from benchmarks import RESULTS
from benchmarks.gpu import profiling, rows, speed
from benchmarks.gpu.ranks import in_group, share_device
from benchmarks.shared.options import make_parser

PARTS = ("speed", "profile")
_SECONDS = 150.0
"""Time limit of one part."""


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--rehearse", action="store_true", help="run on the CPU, with small models")
    add("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    add("--rounds", type=int, default=5, help="maximum number of rounds for speed")
    add("--seconds", type=float, default=45.0, help="time for speed, for each model")
    add("--results", type=Path, default=RESULTS)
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
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="lightning-gossip-gpu-") as tempfile.tempdir:  # of all ranks, which fork
        failed = [part for part in arguments.parts if not run(part, arguments, device)]
    rows.print_tables(arguments.results)
    print(
        f"\n{time.monotonic() - began:.0f} s; "
        + (f"failed: {', '.join(failed)}" if failed else "every part has finished")
    )
    return 1 if failed else 0


def has_gpu() -> bool:
    """Check for a GPU in a new process, because this one must not use CUDA before it forks."""
    code = "import torch, sys; sys.exit(not torch.cuda.is_available())"
    return subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def run(part: str, arguments: argparse.Namespace, device: torch.device) -> bool:
    """Run one part in new processes; return whether it finished."""
    print(f"-- {part}", flush=True)
    began = time.monotonic()
    try:
        for world_size, function in _ranks_of(part, arguments, device):
            share_device(world_size, function, _SECONDS)
    except RuntimeError as error:
        print(f"FAILS  {part}: {error}", flush=True)
        return False
    print(f"-- {part}: {time.monotonic() - began:.0f} s", flush=True)
    return True


def _ranks_of(part: str, arguments: argparse.Namespace, device: torch.device) -> list[tuple[int, Callable[[], None]]]:
    """Return the groups of ranks of a part: the number of ranks, and the function that each of them runs."""
    rehearse = arguments.rehearse
    if part == "speed":
        return [(2, partial(_measure, model, arguments, device)) for model in speed.tasks(rehearse)]
    return [(2, partial(in_group, partial(_profile, model, arguments, device))) for model in speed.tasks(rehearse)]


def _measure(model: str, arguments: argparse.Namespace, device: torch.device) -> None:
    file = speed.temporary_file()
    speed.measure(device, model, arguments.rehearse, arguments.rounds, arguments.seconds, file)
    if int(os.environ["RANK"]) == 0:
        speed.summarize(file, rows.machine(device), model, 2, arguments.results)


def _profile(model: str, arguments: argparse.Namespace, device: torch.device) -> None:
    profiling.run(device, model, arguments.rehearse, rows.machine(device), arguments.results)


if __name__ == "__main__":
    sys.exit(main())
