"""Measure training over slow links, with each rank in its own network namespace.

    # steps/s and link use at these rates in Mbit/s
    python -m benchmarks.network [--rates 200 1000 50] --results-dir logs/results
    python -m benchmarks.network --stalls --results-dir logs/results  # every rank stalls now and then
    python -m benchmarks.network --straggler 3 --results-dir logs/results  # one rank always takes 3 times as long
    python -m benchmarks.network --table  # print existing results

The script needs root and iproute2, and exits with status 2 without them.

Four ranks train the MNIST perceptron of 2.9 million parameters without communication, and with Lightning's DDP, elastic
gossip and Downpour, in alternating blocks of steps (`shared/side_by_side.py`). The rate limits each rank's uplink and
downlink. The ranks share this host's processors. Downpour's server runs in rank 0's namespace: rank 0 reaches it over
loopback, the others over rank 0's link.

With --stalls and --straggler links are not limited, and a step sleeps instead of computing, as if each rank had its own
processor. (On shared processors the others would use the time of a stalled rank, which hides the loss.)

Rows go to ``results/network*.csv``. Existing rounds are not measured again, so you can stop the script and continue
later.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks import RESULTS, ROOT
from benchmarks.network import report
from benchmarks.network.schemes import FILES
from benchmarks.shared.namespaces import Network, exiting
from benchmarks.shared.options import make_parser
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import find, read, rounds_missing

RANKS = 4
RATES = (200.0, 1000.0, 50.0)
STALL_FACTOR = 3.0
"""Duration of a stalled step, relative to a usual one."""


def measure(kind: str, rate: float, factor: float, rounds: Sequence[int], out: Path, seconds: float) -> None:
    """Run ``rounds`` in namespaces; no round begins after ``seconds``.

    Raises:
        RuntimeError: if a rank failed.
        NetworkUnavailable: if namespaces cannot be created.
    """
    out = out.resolve()  # the ranks start in the folder that has the package `benchmarks`
    options = ["--kind", kind, "--rate", f"{rate:g}", "--factor", f"{factor:g}", "--seconds", f"{seconds:g}"]
    options += ["--rounds", *map(str, rounds)]
    with Network(RANKS) as network:
        network.set_rate(rate)
        command = [sys.executable, "-m", "benchmarks.network.rank", str(out), *options]
        run_ranks(RANKS, command, 2 * seconds + 600, network=network, cwd=ROOT)


def positive(text: str) -> float:
    value = float(text)
    if not 1 <= value <= 100_000:
        raise argparse.ArgumentTypeError(f"must be from 1 to 100,000 Mbit/s, got {text}")
    return value


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    parser.add_argument("--rates", type=positive, nargs="+", default=list(RATES), help="rates of the links in Mbit/s")
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument("--stalls", action="store_true", help="instead: steps that stall")
    kinds.add_argument(
        "--straggler", type=float, metavar="FACTOR", help="instead: the steps of one rank take FACTOR times as long"
    )
    parser.add_argument("--rounds", type=int, default=8, help="rounds of blocks for each rate")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="time after which no new round starts")
    parser.add_argument("--out", type=Path, default=RESULTS, help="folder of the results")
    add_results_dir(parser)
    parser.add_argument("--table", action="store_true", help="print existing results without measuring")
    args = parser.parse_args()
    if args.straggler is not None and not 1 < args.straggler <= 100:
        parser.error(f"--straggler must be above 1 and at most 100, got {args.straggler:g}")
    if args.rounds < 1:
        parser.error(f"--rounds must be at least 1, got {args.rounds}")
    if args.table:
        report.print_tables(args.out, list(FILES))
        return
    kind = "stalls" if args.stalls else "straggler" if args.straggler else "rates"
    run(kind, args)
    report.print_tables(args.out, [kind])
    report_if_all_skipped(args.out)


def run(kind: str, args: argparse.Namespace) -> None:
    file = args.out / FILES[kind]
    end = time.monotonic() + args.seconds
    rates = args.rates if kind == "rates" else [0.0]
    setups = report.setups_of(kind)
    factor = {"stalls": STALL_FACTOR, "straggler": args.straggler}.get(kind, 1.0)
    for rate in rates:
        here = {"rate_mbit": f"{rate:.4g}", "factor": f"{factor:.4g}", "ranks": RANKS}
        rounds = rounds_missing(find(read(file), here), setups, args.rounds)
        if not rounds or time.monotonic() >= end:
            continue
        with exiting():
            measure(kind, rate, factor, rounds, file, min(end - time.monotonic(), 86_400))


if __name__ == "__main__":
    main()
