"""Measure how much work 8 small ranks do despite frequent faults, and how soon the other and the lost ranks continue.

    python -m benchmarks.faults.storm --results-dir logs/results  # needs root and iproute2; 10 minutes per run
    python -m benchmarks.faults.storm --schemes gossip --minutes 3 --results-dir logs/results
    python -m benchmarks.faults.storm --table  # print existing results; --plot draws them

There are 125 faults per hour, scaled to the run. In each, the process of one rank is killed and restarted, stopped for
two seconds, or disconnected for so long that the rank counts as lost. Each rank has its own network namespace and
process numbers, and so has the store.

The same faults are applied to elastic gossip with ``min_replicas``, asynchronous and synchronous; to torchft 0.2's
LocalSGD in its own loop (optional: the extra ``benchmarks``); and to Lightning's DDP under ``torchrun --max-restarts``,
which resumes from its last checkpoint. Each is compared with its own run without faults. This script restarts killed
ranks; for DDP torchrun does. Existing rows in ``results/faults_storm.csv`` are not measured again.
"""

import argparse
import importlib.util
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from benchmarks import RESULTS, ROOT
from benchmarks.faults import storm_report as report
from benchmarks.faults.storm_leaks import Holding, Watch
from benchmarks.faults.storm_report import Fault, Step
from benchmarks.faults.storm_schemes import DEFAULT, LOST_AFTER, SCHEMES, WATCHED, Launch, launch_of
from benchmarks.shared.namespaces import ENVIRONMENT, Network, exiting
from benchmarks.shared.options import listed, make_parser, one_of
from benchmarks.shared.process_numbers import OWN_PROC, ProcessNumbers, own_number
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped

FAULTS_AN_HOUR = 125

STOPPED, CUT = 2.0, LOST_AFTER + 3
"""Duration in seconds of a stop and of a disconnection."""

CALM = 20.0
"""Seconds without faults, at the start (after all ranks have started to train) and at the end."""


@dataclass(frozen=True)
class Plan:
    """The options of a run.

    Attributes:
        scheme: one of :data:`SCHEMES`.
        ranks: their number.
        seconds: the duration of training.
        pace: duration of a step, in seconds.
        faults: number of faults.
        seed: the random seed of the faults.
    """

    scheme: str
    ranks: int
    seconds: float
    pace: float
    faults: int
    seed: int

    def storm(self) -> list[Fault]:
        """Return the faults, in seconds after all ranks have started to train; a rank never has two at once."""
        draw = random.Random(self.seed)
        span = (self.seconds - 2 * CALM) / max(1, self.faults)
        kinds = [("kill", "stop", "cut")[number % 3] for number in range(self.faults)]
        draw.shuffle(kinds)
        faults, last = [], -1
        for number, kind in enumerate(kinds):
            rank = draw.choice([rank for rank in range(self.ranks) if rank != last])
            last = rank
            faults.append(Fault(CALM + span * (number + 0.8 * draw.random()), kind, rank))
        return faults


class Run:
    """The processes of one run, in its network, and the faults that affect them."""

    def __init__(self, plan: Plan, network: Network, numbers: ProcessNumbers, folder: Path) -> None:
        self._plan, self._network, self._numbers, self._folder = plan, network, numbers, folder
        self._launch: Launch = launch_of(plan.scheme, plan.ranks, plan.pace, folder, network.address(plan.ranks))
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._output = (folder / "output").open("ab")
        self.happened: list[Fault] = []

    def begin(self) -> float:
        """Start all processes; return the time at which every rank has made a step, in seconds of the clock.

        Raises:
            RuntimeError: if the ranks do not start.
        """
        if self._launch.server is not None:
            self._start_process(self._plan.ranks, self._launch.server, {})
        for rank in self._launch.started:
            self._start(rank)
        deadline = time.monotonic() + 180
        while len({step.rank for step in report.steps_in(self._folder)}) < self._plan.ranks:
            if time.monotonic() > deadline:
                raise RuntimeError(f"not all ranks train within 180 s; see {self._folder / 'output'}")
            time.sleep(0.1)
        return time.time()

    def _start(self, rank: int) -> None:
        environment = {"LOCAL_RANK": str(rank)} | self._launch.environment
        self._processes[rank] = self._start_process(rank, self._launch.command, environment)

    def _start_process(
        self, place: int, module: Sequence[str], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes]:
        output: Any = {"stdout": self._output, "stderr": self._output}
        whole = {**os.environ, **ENVIRONMENT, "TMPDIR": str(self._folder / "temporary"), **environment}
        with self._numbers.of(place):
            return self._network.start(place, [*OWN_PROC, sys.executable, "-m", *module], whole, cwd=ROOT, **output)

    def hit(self, fault: Fault) -> None:
        """Apply ``fault`` now; a rank to be disconnected that shares its links is stopped instead, for as long."""
        self.happened.append(Fault(time.time(), fault.kind, fault.rank))
        pid = self._pid(fault.rank)
        if pid is None:
            return  # it is starting
        if fault.kind == "kill":
            os.kill(pid, signal.SIGKILL)
            if self._launch.are_apart:
                self._processes[fault.rank].wait()
                self._start(fault.rank)
        elif fault.kind == "cut" and self._launch.are_apart:
            self._network.set_link(fault.rank, up=False)
            time.sleep(CUT)
            self._network.set_link(fault.rank, up=True)
        else:
            os.kill(pid, signal.SIGSTOP)
            time.sleep(STOPPED if fault.kind == "stop" else CUT)
            os.kill(pid, signal.SIGCONT)

    def _pid(self, rank: int) -> int | None:
        """Return the process of a rank that last recorded a step; None if it has ended."""
        last = max((path for path in (self._folder / "steps").glob(f"{rank}_*")), key=lambda p: p.name, default=None)
        number = int(last.name.rpartition("_")[2]) if last is not None else 0
        there = self._network.processes(rank if self._launch.are_apart else 0)
        return next((pid for pid in there if own_number(pid) == number), None)


@dataclass(frozen=True)
class Seen:
    """The results of a run.

    Attributes:
        steps: all recorded steps.
        faults: all applied faults, by seconds of the clock.
        began, ended: in seconds of the clock.
        held: resources, once a minute, if a run with a store was monitored.
    """

    steps: list[Step]
    faults: list[Fault]
    began: float
    ended: float
    held: list[Holding]


def run(plan: Plan, folder: Path, watched: bool = False) -> Seen:
    """Train while faults happen.

    Args:
        plan: the options of the run.
        folder: the folder for the records of the ranks; emptied first.
        watched: whether to monitor the resources of the processes; only for schemes with a store.

    Raises:
        RuntimeError: if the ranks do not start.
        NetworkUnavailable: without root, or the required tools.
    """
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "steps").mkdir(parents=True)
    (folder / "temporary").mkdir()
    with closing(ProcessNumbers()) as numbers, Network(plan.ranks + 1) as network:
        running = Run(plan, network, numbers, folder)
        began = running.begin()
        watch = Watch(network, plan.ranks, folder / "temporary")

        def wait(until: float) -> None:
            while (left := until - time.time()) > 0:
                if watched:
                    watch.look()
                time.sleep(max(0.0, min(1.0, left)))

        for fault in plan.storm() if plan.faults else ():
            wait(began + fault.when)
            running.hit(fault)
        wait(began + plan.seconds)
        ended = time.time()
        network.stop(grace=0)  # the end of the processes is not measured
    return Seen(report.steps_in(folder), running.happened, began, ended, watch.seen)


def parse_arguments(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--schemes", type=listed(one_of(SCHEMES)), default=list(DEFAULT), help=f"some of {','.join(SCHEMES)}")
    add("--ranks", type=int, default=8)
    add("--minutes", type=float, default=10.0, help="duration of a run")
    add("--pace", type=float, default=0.1, help="minimum duration of a step in seconds")
    add("--seed", type=int, default=1, help="seed of the faults")
    add("--work-dir", type=Path, default=ROOT / "logs" / "storm", help="folder for the records of the ranks")
    add("--results", type=Path, default=RESULTS, help="folder of the rows")
    add_results_dir(parser)
    add("--watch", action="store_true", help="also record the resources of the processes once a minute, for gossip")
    add("--table", action="store_true", help="print existing results without running anything")
    add("--plot", action="store_true", help="draw existing results without running anything")
    return parser.parse_args(arguments)


def main() -> None:
    args = parse_arguments()
    faults = round(FAULTS_AN_HOUR / 60 * args.minutes)
    if "torchft" in args.schemes and not importlib.util.find_spec("torchft"):
        sys.exit("torchft is not installed (pip install -e '.[torchft]')")
    if not (args.table or args.plot):
        for scheme in args.schemes:
            for count in (0, faults):
                plan = Plan(scheme, args.ranks, 60 * args.minutes, args.pace, count, args.seed)
                if not report.is_there(args.results, plan.scheme, count, args.minutes):
                    with exiting():
                        watched = args.watch and scheme in WATCHED
                        seen = run(plan, args.work_dir / f"{scheme}_{count}", watched)
                    report.keep_held(args.results, scheme, args.minutes, count, [asdict(held) for held in seen.held])
                    made = (seen.steps, seen.faults, seen.began, seen.ended)
                    report.keep(args.results, plan.scheme, args.minutes, count, args.ranks, *made)
    if args.plot:
        report.draw_all(args.results)
    report.show_table(args.results)
    if not (args.table or args.plot):
        report_if_all_skipped(args.results)


if __name__ == "__main__":
    main()
