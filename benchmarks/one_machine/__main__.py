"""Measure the memory and the start-up time of many replicas on one machine, for each start method.

    python -m benchmarks.one_machine --results-dir logs/results  # needs Linux and an idle machine
    python -m benchmarks.one_machine --table  # print existing results

Start-up lasts from the start of the script until all ranks are ready for their first step. Memory is the proportional
set size (PSS) of all the script's processes after eight steps. Existing rows are not measured again.
"""

import json
import os
import sys
import tempfile
import time
from pathlib import Path

import psutil

from benchmarks import RESULTS, ROOT
from benchmarks.shared import processes
from benchmarks.shared.options import at_least, listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read
from benchmarks.shared.tables import median_and_range, show

START_METHODS = ("fork", "popen")
_SCRIPT = Path(__file__).with_name("training.py")
_WITHOUT_EXTRAS = ROOT / "tests" / "programs" / "site"  # hides the optional packages that torchmetrics would import
_MOST_IMPORTS = 16  # a run in which more processes import torch takes minutes, and is not repeated
_TIME_LIMIT = 900.0


def measure(replicas: int, start_method: str) -> dict[str, float]:
    """Run the script once, and return its start-up time and memory.

    Raises:
        RuntimeError: if the script fails, or takes longer than a quarter of an hour.
    """
    path = os.pathsep.join(map(str, (_WITHOUT_EXTRAS.resolve(strict=True), ROOT)))
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile() as output:
        out, started_at = Path(folder) / "measured.json", time.time()

        def check_time() -> None:
            if time.time() - started_at > _TIME_LIMIT:
                raise RuntimeError(f"{replicas} replicas with {start_method} took more than {_TIME_LIMIT:.0f} s")

        script = [sys.executable, str(_SCRIPT), str(replicas), start_method, str(out)]
        if code := processes.run(["env", f"PYTHONPATH={path}", "OMP_NUM_THREADS=1", *script], output, poll=check_time):
            output.seek(0)
            raise RuntimeError(f"{replicas} replicas with {start_method} ended with {code}:\n{output.read().decode()}")
        measured = json.loads(out.read_text())
    return {"start_seconds": measured["ready_at"] - started_at, "memory_gb": measured["pss"] / 1e9}


def expected_gb(rows: list[Row], replicas: int, start_method: str) -> float:
    """Return the memory of a run, extrapolated from the two largest smaller ones; 0 if there are fewer."""
    known = {int(row["replicas"]): float(row["memory_gb"]) for row in find(rows, {"start_method": start_method})}
    smaller = sorted(count for count in known if count < replicas)
    if len(smaller) < 2:
        return 0.0
    few, many = smaller[-2:]
    return known[many] + (known[many] - known[few]) / (many - few) * (replicas - many)


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--replicas", type=listed(at_least(2)), default=[4, 16, 64], help="numbers of replicas")
    add("--start-methods", type=listed(one_of(START_METHODS)), default=list(START_METHODS), help="start methods")
    add("--rounds", type=at_least(1), default=3, help=f"runs of each; popen above {_MOST_IMPORTS} replicas runs once")
    add_results_options(parser, RESULTS / "one_machine.csv")
    args = parser.parse_args()
    cells = [{"replicas": n, "start_method": method} for n in sorted(args.replicas) for method in args.start_methods]
    for key in (cell | {"round": round_} for round_ in range(0 if args.table else args.rounds) for cell in cells):
        replicas, method, rows = key["replicas"], key["start_method"], read(args.out)
        if find(rows, key) or (key["round"] and method == "popen" and replicas > _MOST_IMPORTS):
            continue
        needed, available = expected_gb(rows, replicas, method), psutil.virtual_memory().available / 1e9
        if needed > 0.9 * available:  # the estimate is rough, and the kernel would kill other processes too
            print(f"Skipping {replicas} replicas with {method}: they need {needed:.1f} GB, and {available:.1f} is free")
            continue
        append(args.out, [key | measure(replicas, method)])
    table = [
        [cell["start_method"], str(cell["replicas"]), str(len(runs))]
        + [median_and_range([float(run[column]) for run in runs]) for column in ("start_seconds", "memory_gb")]
        for cell in cells
        if (runs := find(read(args.out), cell))
    ]
    show("median and range", ["start method", "replicas", "runs", "start-up, s", "memory, GB"], table)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
