"""Step times of every default and recipe on GPUs, beside replicas that never exchange, DDP and post-local SGD.

    python -m benchmarks.gpu --results-dir logs/results  # up to ten minutes; exits with status 2 if there is no GPU
    python -m benchmarks.gpu --rehearse --results-dir logs/results  # the same on the CPU, with a tiny model
    python -m benchmarks.gpu --table  # print the stored results

There is one rank for each GPU, and two ranks share a single one. They then use gloo under DDP, because NCCL needs a GPU
for each rank. `make test-gpu` checks the results, and `python -m benchmarks.gpu.counts` needs no GPU.
"""

import argparse
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import RESULTS
from benchmarks.gpu import speed
from benchmarks.shared.machine import names_of_gpus
from benchmarks.shared.options import at_least, listed, make_parser, one_of
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read, rounds_missing
from benchmarks.shared.side_by_side import Values
from benchmarks.shared.tables import median_and_range, show

SETUPS = [*speed.LINES, *speed.OVER_NCCL, *speed.BUS]
_KEY = ("device", "gpus", "ranks", "model")
_LAST_ROUND = 600.0
"""Time limit of the round that is running when ``--seconds`` are over."""


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--rehearse", action="store_true", help="run on the CPU, with the tiny model")
    add("--models", type=listed(one_of(speed.MODELS)), default=["resnet", "gpt"], help="the models")
    add("--setups", type=listed(one_of(SETUPS)), default=SETUPS, help="the set-ups, as far as the GPUs allow them")
    add("--ranks", type=at_least(2), help="None: one for each GPU, and at least 2")
    add("--rounds", type=at_least(1), default=3, help="blocks of each set-up")
    add("--seconds", type=float, default=240.0, help="time for each model, after which no round of blocks begins")
    add_results_options(parser, RESULTS / "gpu_speed.csv")
    return parser.parse_args(argv)


def measure(args: argparse.Namespace, gpus: list[str]) -> None:
    """Append the blocks that the results lack."""
    ranks = args.ranks or max(2, len(gpus))
    impossible = {*(() if gpus else speed.BUS), *(() if len(gpus) >= ranks else speed.OVER_NCCL)}
    setups = [name for name in dict.fromkeys(["none", *args.setups]) if name not in impossible]
    for model in args.models if gpus else ["tiny"]:
        key = dict(zip(_KEY, (gpus[0] if gpus else "CPU", len(gpus), ranks, model), strict=True))
        if rounds := rounds_missing(find(read(args.out), key), setups, args.rounds):
            job = partial(speed.measure, model, setups, rounds, args.seconds, len(gpus), partial(report, args.out, key))
            run_ranks(ranks, job, args.seconds + _LAST_ROUND)


def report(out: Path, key: dict[str, Any], setup: str, round_: int, values: Values) -> None:
    block = key | {"setup": setup, "round": round_}
    if not find(read(out), block):
        append(out, [block | {name: values[name] for name in ("step_ms", "steps", "rounds")}])
    print(f"{key['model']}, block {round_ + 1} of {setup}: {values['step_ms']:.1f} ms a step", flush=True)


def to_none(rows: list[Row], setup: str) -> list[float]:
    """Return each block's step time over that without exchanges in the same round, for the rows of one model."""
    alone = {row["round"]: float(row["step_ms"]) for row in find(rows, {"setup": "none"})}
    blocks = find(rows, {"setup": setup})
    return [float(row["step_ms"]) / alone[row["round"]] for row in blocks if row["round"] in alone]


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield the figures of each set-up, with the median and the range over its blocks."""
    for setup in SETUPS:
        if blocks := find(rows, {"setup": setup}):
            times = [float(block["step_ms"]) for block in blocks]
            ratios = [] if setup in speed.BUS else to_none(rows, setup)
            periods = [float(block["steps"]) / float(block["rounds"]) for block in blocks if float(block["rounds"])]
            yield setup, median_and_range(times, ".1f"), median_and_range(ratios), median_and_range(periods, ".1f")


def main(argv: list[str] | None = None) -> int:
    args = parse_arguments(argv)
    if not args.table:
        gpus = [] if args.rehearse else names_of_gpus()
        if not (gpus or args.rehearse):
            print("torch finds no GPU, so nothing was measured. `--rehearse` runs on the CPU.", file=sys.stderr)
            return 2
        measure(args, gpus)
    rows = read(args.out)
    for values in dict.fromkeys(tuple(row[name] for name in _KEY) for row in rows):
        key = dict(zip(_KEY, values, strict=True))
        title = "{model}: {ranks} ranks, {gpus} GPU(s), {device}".format(**key)
        show(title, ("set-up", "ms per step", "÷ none", "steps per round"), lines(find(rows, key)))
    if not args.table:
        report_if_all_skipped(args.out)
    return 0


if __name__ == "__main__":
    sys.exit(main())
