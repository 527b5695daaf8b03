"""One port: what does a run lose if ``lightning-gossip run`` carries all its connections?

    sudo python -m benchmarks.second_machine.one_port --results-dir logs/results  # both cases, both ways, three seeds
    sudo python -m benchmarks.second_machine.one_port --cases four --seeds 0 --results-dir logs/results
    python -m benchmarks.second_machine.one_port --table  # print existing results

"two" is the set-up "far:10" of ``loss``. "four" is the case "far:plain" of ``samples`` with four nodes, of which the
first relays between the others. The seconds are those of ``fit``, before which ranks wait for each other's imports.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import secrets
import sys
import tempfile
import time
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import RESULTS
from benchmarks.second_machine import loss, samples
from benchmarks.second_machine.nodes import Fit, Link, on_nodes
from benchmarks.shared.namespaces import ENVIRONMENT, Network, exiting
from benchmarks.shared.options import csv_file, listed, make_parser, one_of
from benchmarks.shared.ranks import watch
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import median_and_range, show
from lightning_gossip import LocalSGDStrategy

CASES, WAYS = ("two", "four"), ("open", "port")

_task = cache(partial(loss.prepare, "EleutherAI/pythia-14m"))


class Training(NamedTuple):
    """The arguments of ``on_nodes``."""

    fit: Fit
    steps: list[float]
    link: Link
    strategy: dict[str, Any]


def training_of(case: str, seed: int) -> Training:
    """Return the run of a case."""
    if case == "four":
        return Training(partial(samples.fit, samples.FAR), [samples.FAR.step] * 4, samples.FAR.link, {})
    megabits, step = sum(p.numel() for p in _task()[0].parameters()) * loss.BITS / 1e6, 0.13
    link = loss.link_of("far:10", megabits / (10 * step))
    return Training(partial(loss.fit, _task(), 800, 1e-4, seed), [step] * 2, link, {"load_balancing": True})


def rank(folder: Path, training: Training) -> None:
    """Train under the command, with the arguments that ``on_nodes`` gives."""
    (own := folder / os.environ["RANK"]).mkdir()
    while len(list(folder.iterdir())) < len(training.steps):  # `watch` limits this
        time.sleep(0.005)
    options = {"accelerator": "cpu", "devices": 1, "default_root_dir": own}
    options |= {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    options["strategy"] = LocalSGDStrategy(period="auto", wire_dtype="int4", **training.strategy)
    (own / "result.json").write_text(json.dumps(training.fit(options, training.steps[0])))


def through_one_port(case: str, seed: int) -> dict[str, Any]:
    """Return the same values as ``on_nodes``, over the same links."""
    _, steps, link, _ = training_of(case, seed)
    with tempfile.TemporaryDirectory() as name, Network(len(steps)) as network:
        network.set_rate(link.mbit, link.burst)
        network.delay(1, link.round_trip_ms / 2)
        join = {"LIGHTNING_GOSSIP_JOIN": f"{secrets.token_hex(16)}@{network.address(0)}:29500"}
        environment = os.environ | ENVIRONMENT | join | {"PYTHONWARNINGS": "ignore", "HF_HUB_OFFLINE": "1"}
        program = ["--ranks=1", "-m", __spec__.name, f"--rank-in={name}", f"--cases={case}", f"--seeds={seed}"]
        launchers = []
        for k in range(len(steps)):
            command = [sys.executable, "-m", "lightning_gossip", "run", *[f"--nnodes={len(steps)}"] * (k == 0)]
            launchers.append(network.start(k, command + program, environment))
        watch(lambda: [launcher.poll() for launcher in launchers], 3600)
        results = [json.loads(Path(name, str(k), "result.json").read_text()) for k in range(len(steps))]
    return results[0] | {"seconds": max(result["seconds"] for result in results)}


def measure(args: argparse.Namespace) -> None:
    """Append the rows that are missing."""
    for seed, case, way in itertools.product(args.seeds, args.cases, WAYS):
        if not find(read(args.out), key := {"case": case, "seed": seed, "way": way}):
            fit, steps, link, strategy = training_of(case, seed)
            result = on_nodes(fit, steps, link, strategy=strategy) if way == "open" else through_one_port(case, seed)
            append(args.out, [key | {name: result.get(name, "") for name in ("seconds", "loss", "rounds")}], 6)
            print(key | result, flush=True)


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--cases", type=listed(one_of(CASES)), default=CASES, help="by their numbers of nodes")
    add("--seeds", type=listed(int), default=[0, 1, 2], help="each is trained both ways, one after the other")
    add("--out", type=csv_file, default=RESULTS / "second_machine_one_port.csv", help="existing rows are kept")
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without training")
    add("--rank-in", type=Path, metavar="FOLDER", help="be a rank; the benchmark sets this itself")
    args = parser.parse_args()
    if args.rank_in:
        rank(args.rank_in, training_of(args.cases[0], args.seeds[0]))
        return
    if not args.table:
        with exiting():
            measure(args)
    rows = read(args.out)

    def seconds(case: str, way: str) -> str:
        return median_and_range([float(row["seconds"]) for row in find(rows, {"case": case, "way": way})])

    cells = [(case, *(seconds(case, way) for way in WAYS)) for case in CASES]
    show("seconds of a run", ("nodes", "all ports open", "one port"), cells)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
