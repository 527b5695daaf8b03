"""Measure what the loss of a worker and of a whole node costs under Ray Train, beside ``RayDDPStrategy``.

    # needs root, iproute2 and the extra `ray`; 2 to 3 minutes per run
    python -m benchmarks.faults.on_ray --results-dir logs/results
    python -m benchmarks.faults.on_ray --table  # print existing results

Three nodes, each a namespace with its own process numbers and no route out, have one worker each. In the middle of an
epoch a worker is killed. Once three workers train again, a node loses its cable and then all its processes.
Existing rows in ``results/faults_ray.csv`` are not measured again.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from benchmarks import RESULTS, ROOT
from benchmarks.faults import ray_nodes
from benchmarks.faults.process_numbers import OWN_PROC, ProcessNumbers, own_number
from benchmarks.faults.storm_schemes import LOST_AFTER
from benchmarks.shared import rows
from benchmarks.shared.namespaces import ENVIRONMENT, Network, exiting
from benchmarks.shared.options import at_least, csv_file, listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.tables import median_and_range, show

STRATEGIES = ("gossip", "ddp")
FAULTS = {"worker": 1, "node": 2}
"""The node that each fault hits. Node 0 is Ray's head."""

NODES, EPOCH = 3, 60
"""An epoch has this number of steps, and ends with a report and its checkpoint."""


class Step(NamedTuple):
    """A finished step of a worker; ``when`` is in seconds of the clock, and ``pid`` the number on its node."""

    when: float
    rank: int
    number: int
    address: str
    pid: int


def cost(steps: Sequence[Step], when: float, rank: int) -> dict[str, float]:
    """Return what it has cost that the worker of ``rank`` was lost at the time ``when``.

    ``pause_s`` is the longest time between two steps of another rank, and ``repeated`` the most steps that one of them
    made again. ``back_s`` is the time until the next step of ``rank``.
    """
    pauses, repeated = [], []
    for other in {step.rank for step in steps} - {rank}:
        own = [step for step in steps if step.rank == other]
        before, after = [step for step in own if step.when <= when], [step for step in own if step.when > when]
        pairs = list(pairwise([before[-1], *after]))
        pauses += [later.when - earlier.when for earlier, later in pairs]
        repeated.append(sum(max(0, earlier.number + 1 - later.number) for earlier, later in pairs))
    back = next(step.when for step in steps if step.rank == rank and step.when > when)
    return {"pause_s": max(pauses), "repeated": max(repeated), "back_s": back - when}


class Cluster:
    """Ray's nodes in a network, with one run."""

    def __init__(self, network: Network, numbers: ProcessNumbers, folder: Path) -> None:
        self._network, self._numbers, self._folder = network, numbers, folder
        path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        self._variables = {**os.environ, **ENVIRONMENT, **ray_nodes.variables(str(folder)), "PYTHONPATH": path}

    def begin(self, strategy: str) -> None:
        """Start the nodes and the run."""
        (self._folder / "steps").touch()
        for node in range(NODES):
            self._start(node, ray_nodes.node_arguments(self._network.address(node), self._network.address(0)))
            self._await(f"node {node}", lambda node=node: self._printed().count(ray_nodes.STARTED) > node)
        program = Path(__file__).with_name("ray_training.py")
        self._start(0, [str(program), str(self._folder), strategy, str(EPOCH), str(LOST_AFTER)])
        self._await("the first checkpoint", lambda: any(step.number > EPOCH for step in self._steps()))

    def hit(self, fault: str) -> dict[str, float]:
        """Apply a fault in the middle of an epoch; return its cost, once all workers train again."""
        node = FAULTS[fault]
        self._await("the middle of an epoch", lambda: EPOCH // 2 <= self._steps()[-1].number % EPOCH < EPOCH // 2 + 4)
        last = next(step for step in reversed(self._steps()) if step.address == self._network.address(node))
        if fault == "node":
            self._network.set_link(node, up=False)
        for pid in self._network.processes(node):
            if fault == "node" or own_number(pid) == last.pid:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        when = time.time()

        def all_train() -> bool:
            later = [step.rank for step in self._steps() if step.when > when]
            return all(later.count(rank) >= 10 for rank in range(NODES))

        self._await(f"three workers after the loss of a {fault}", all_train)
        return cost(self._steps(), when, last.rank)

    def _start(self, node: int, arguments: Sequence[str]) -> None:
        if "default" in self._network.run(node, "ip route; ip -6 route"):
            raise RuntimeError(f"node {node} has a route out")
        with self._numbers.of(node), (self._folder / "output").open("ab") as output:
            command = [*OWN_PROC, sys.executable, *arguments]
            self._network.start(node, command, self._variables, stdout=output, stderr=output)

    def _printed(self) -> str:
        return (self._folder / "output").read_text(errors="replace")

    def _steps(self) -> list[Step]:
        lines = (line.split() for line in (self._folder / "steps").read_text().split("\n")[:-1])
        return [Step(float(when), int(rank), int(step), address, int(pid)) for when, rank, step, address, pid in lines]

    def _await(self, what: str, is_there: Callable[[], bool]) -> None:
        deadline = time.monotonic() + 240
        while not is_there():
            if time.monotonic() > deadline:
                raise RuntimeError(f"waited 240 s for {what}:\n{self._printed()[-6000:]}")
            time.sleep(0.2)


def run(strategy: str) -> dict[str, dict[str, float]]:
    """Return the cost of each fault in one run."""
    with tempfile.TemporaryDirectory() as folder, closing(ProcessNumbers()) as numbers, Network(NODES) as network:
        cluster = Cluster(network, numbers, Path(folder))
        cluster.begin(strategy)
        costs = {fault: cluster.hit(fault) for fault in FAULTS}
        network.stop(grace=0)
        return costs


def show_table(path: Path) -> None:
    lines, columns = [], {"pause_s": ".1f", "repeated": ".0f", "back_s": ".0f"}
    for strategy in STRATEGIES:
        for fault in FAULTS:
            found = rows.find(rows.read(path), {"strategy": strategy, "fault": fault})
            cells = (median_and_range([float(row[name]) for row in found], form) for name, form in columns.items())
            lines.append([f"{strategy}, a {fault}", *cells])
    show("Ray Train", ["", "survivors' pause, s", "repeated steps", "three workers again, s"], lines)


def parse_arguments(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--strategies", type=listed(one_of(STRATEGIES)), default=list(STRATEGIES), help="some of gossip,ddp")
    add("--runs", type=at_least(1), default=3, help="runs with each strategy")
    add("--results", type=csv_file, default=RESULTS / "faults_ray.csv", help="file of the rows")
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without running anything")
    return parser.parse_args(arguments)


def main() -> None:
    args = parse_arguments()
    if not args.table and not find_spec("ray"):
        sys.exit("Ray is not installed: pip install '.[ray]'")
    for number in range(0 if args.table else args.runs):
        for strategy in args.strategies:
            given = {"strategy": strategy, "run": number}
            if not rows.find(rows.read(args.results), given):
                with exiting():
                    costs = run(strategy)
                rows.append(args.results, [given | {"fault": fault} | found for fault, found in costs.items()])
    show_table(args.results)
    if not args.table:
        report_if_all_skipped(args.results)


if __name__ == "__main__":
    main()
