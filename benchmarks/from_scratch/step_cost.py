"""The step time of the recommended lines on two ranks of one host, relative to DDP's.

    python -m benchmarks.from_scratch.step_cost --data-dir DIR --results-dir logs/results  # six minutes
    python -m benchmarks.from_scratch.step_cost --table  # print the stored results

All fits stay alive, and take turns in blocks of steps, so that they meet the same noise of the host.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from common.command_line import Nobody

from benchmarks import RESULTS
from benchmarks.from_scratch.tasks import TASKS
from benchmarks.from_scratch.timed_runs import METHODS, TIMEOUT, TimedMethod, TimedRun, training
from benchmarks.shared.options import add_cifar10_dir, at_least, listed, make_parser, one_of
from benchmarks.shared.quartiles import ratios
from benchmarks.shared.recommended import LINES
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read
from benchmarks.shared.tables import show
from lightning_gossip import ElasticGossipStrategy

STEPS = 16
"""Steps of each rank in a block: a multiple of every line's period."""

_outer = partial(LINES["gossip-outer"], shared_memory=False)
SETUPS = {
    "none": TimedMethod("no communication", partial(ElasticGossipStrategy, peers=Nobody())),
    "ddp": METHODS["ddp"],
    "gossip-outer": TimedMethod("gossip's recipe", _outer, momentum=0.0),
    "gossip-no-outer": TimedMethod("… without the outer step", partial(_outer, outer_momentum=0.0), momentum=0.0),
    "gossip-outer-orthogonalized": TimedMethod("… orthogonalize=2", partial(_outer, orthogonalize=2), momentum=0.0),
    "gossip-within": TimedMethod("gossip within a node", LINES["gossip-within"]),
    "gossip-between": TimedMethod("… between nodes", partial(LINES["gossip-between"], shared_memory=False)),
    "downpour-within": TimedMethod("Downpour within a node", LINES["downpour-within"]),
    "downpour-between": TimedMethod("… between nodes", LINES["downpour-between"]),
}


def measure(name: str, rounds: int, data_dir: Path | None) -> Iterator[dict[str, Any]]:
    """Yield a row for each block of a task."""
    task = TASKS[name]
    with ExitStack() as stack:
        fits = {}
        for setup, method in SETUPS.items():
            run = TimedRun(setup, "loopback", lr=0.003, seed=0)
            fits[setup] = stack.enter_context(training(run, task.data(data_dir)[0], task, method))
            fits[setup].advance(2 * (STEPS + 6), TIMEOUT.total_seconds())  # blocks end between two exchanges
        for round_ in range(rounds):
            print(f"{name}: round {round_ + 1} of {rounds}", flush=True)
            for setup, fit in fits.items():
                batches, seconds = fit.batches, fit.seconds
                fit.advance(batches + 2 * STEPS, seconds + TIMEOUT.total_seconds())
                step_ms = 2000 * (fit.seconds - seconds) / (fit.batches - batches)
                yield {"task": name, "setup": setup, "round": round_, "step_ms": step_ms}


def against(rows: list[Row], task: str, setup: str, baseline: str = "ddp") -> str:
    """Return the median and the quartiles of the ratios within a round."""
    blocks = (find(rows, {"task": task, "setup": each}) for each in (setup, baseline))
    times = [np.array([float(row["step_ms"]) for row in each]) for each in blocks]
    if not all(map(len, times)):  # the results of an earlier version lack some lines
        return ""
    low, median, high = ratios(*times)
    return f"{median:.2f} ({low:.2f} to {high:.2f})"


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--tasks", type=listed(one_of(TASKS)), default=["alexnet", "gpt-3m"], help="the models to train")
    add("--rounds", type=at_least(2), default=12, help="blocks of each line")
    add_cifar10_dir(parser)
    add_results_options(parser, RESULTS / "step_cost.csv")
    args = parser.parse_args()
    for task in () if args.table else args.tasks:
        if not find(read(args.out), {"task": task}):
            append(args.out, list(measure(task, args.rounds, args.data_dir)))
    rows = read(args.out)
    tasks = list(dict.fromkeys(row["task"] for row in rows))
    cells = [(method.label, *(against(rows, task, setup) for task in tasks)) for setup, method in SETUPS.items()]
    show("Step time over DDP's", ("line", *tasks), cells)
    outer_step = [(task, against(rows, task, "gossip-outer", "gossip-no-outer")) for task in tasks]
    show("The outer step", ("task", "step time with it / without"), outer_step)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
