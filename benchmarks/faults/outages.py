"""How long does a broken connection stop the launcher's traffic, and what does resuming cost without faults?

    sudo python -m benchmarks.faults.outages --results-dir logs/results
    sudo python -m benchmarks.faults.outages --baseline DIR --results-dir logs/results  # DIR: another checkout
    python -m benchmarks.faults.outages --table  # print existing results

One rank sends to another for a few seconds, between two network namespaces. In the cases "reset" and "silence", a proxy
resets or forgets all connections once, at 100 Mbit/s. The other cases have no proxy, and name the bandwidth in Mbit/s.
"""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from itertools import product
from pathlib import Path

from benchmarks import RESULTS, ROOT
from benchmarks.shared.namespaces import Network, exiting
from benchmarks.shared.options import at_least, csv_file, listed, make_parser, one_of
from benchmarks.shared.proxy import FaultyProxy
from benchmarks.shared.ranks import watch
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import median_and_range, show

FAULTS = {"reset": FaultyProxy.reset, "silence": FaultyProxy.forget}
RATES = dict.fromkeys(FAULTS, 100) | {"100": 100, "1000": 1000, "unlimited": 0}
PORT, SECONDS = 29500, 3
COLUMNS = ("mbit_s", "longest_pause_s")


def measure(case: str, checkout: Path) -> dict[str, float]:
    """Return the throughput and the longest pause, with the package in ``checkout``."""
    with (
        tempfile.TemporaryDirectory() as folder,
        Network(2) as network,
        closing(network.call(0, lambda: FaultyProxy(PORT, network.address(0)))) as proxy,
    ):
        network.set_rate(RATES[case])
        join = f"{secrets.token_hex(16)}@{network.address(0)}:{proxy.port if case in FAULTS else PORT}"
        environment = os.environ | {"LIGHTNING_GOSSIP_JOIN": join, "PYTHONPATH": str(checkout.resolve())}
        command, program = [sys.executable, "-m", "lightning_gossip", "run", "--ranks=1"], Path(__file__)
        launchers = [
            network.start(
                node,
                [*command, *["--machines=2"] * (node == 0), str(program.with_stem("outages_rank")), str(SECONDS)],
                environment,
                cwd=folder,
                stderr=subprocess.DEVNULL,
            )
            for node in range(2)
        ]
        if case in FAULTS:
            watch(lambda: [0 if Path(folder, "flowing").exists() else launchers[0].poll()], 120)
            time.sleep(SECONDS / 2)
            FAULTS[case](proxy)
        watch(lambda: [launcher.poll() for launcher in launchers], 120)
        return json.loads(Path(folder, "result.json").read_text())


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--cases", type=listed(one_of(RATES)), default=list(RATES))
    add("--runs", type=at_least(1), default=3)
    add("--baseline", type=Path, help="a checkout of another version, which takes turns in the cases without faults")
    add("--table", action="store_true", help="only print existing results")
    add("--out", type=csv_file, default=RESULTS / "faults_outages.csv", help="existing rows are kept")
    add_results_dir(parser)
    args = parser.parse_args()
    checkouts = {"own": ROOT, "baseline": args.baseline}
    for run, case, name in () if args.table else product(range(args.runs), args.cases, checkouts):
        key = {"case": case, "package": name, "run": run}
        if (name == "own" or (args.baseline and case not in FAULTS)) and not find(read(args.out), key):
            with exiting():
                append(args.out, [key | measure(case, checkouts[name])])
    cells = [
        (case, name, *(median_and_range([float(row[column]) for row in rows]) for column in COLUMNS))
        for case, name in product(RATES, checkouts)
        if (rows := find(read(args.out), {"case": case, "package": name}))
    ]
    show("one connection through the launcher", ("case", "package", "Mbit/s", "longest pause, s"), cells)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
