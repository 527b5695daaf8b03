"""Final loss and time to target loss on 2, 4 and 8 simulated nodes, against DDP and against one node.

python -m benchmarks.from_scratch --table  # print the stored results
# measure the missing runs, the most important first
python -m benchmarks.from_scratch --data-dir DIR --results-dir logs/results
python -m benchmarks.from_scratch --tasks gpt-small --case nodes=8,gain=5 --results-dir logs/results
"""

import argparse
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from benchmarks import RESULTS
from benchmarks.from_scratch import report
from benchmarks.from_scratch.plan import DROP_IN, planned
from benchmarks.from_scratch.simulation import Case, Simulation
from benchmarks.from_scratch.tasks import TASKS
from benchmarks.shared.machine import one_thread
from benchmarks.shared.options import add_cifar10_dir, listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import append_missing, find, read
from benchmarks.shared.tables import show

DEFAULTS = {name: value for name, value in asdict(Case(task="")).items() if name != "task"}


def parse_case(text: str) -> Case:
    """Convert ``name=value,...`` to a case without a task: an argument type."""
    try:
        pairs = [(one_of(DEFAULTS)(name), value) for name, _, value in (s.partition("=") for s in text.split(","))]
        return Case(task="", **{name: type(DEFAULTS[name])(value) for name, value in pairs})
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r}: {error}") from error


def measure(case: Case, data_dir: Path | None) -> dict[str, float]:
    """Train, and return the results."""
    return Simulation(TASKS[case.task], case, data_dir).run()


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--tasks", type=listed(one_of(TASKS)), default=list(TASKS), help="the models to train")
    add("--case", type=parse_case, action="append", help=f"a run in place of the plan, as changes to {DEFAULTS}")
    add_cifar10_dir(parser)
    add_results_options(parser, RESULTS / "from_scratch.csv")
    args = parser.parse_args(arguments)
    cases = [replace(case, task=task) for case in args.case for task in args.tasks] if args.case else planned()
    for case in () if args.table else cases:
        if case.task in args.tasks:
            append_missing(args.out, asdict(case), partial(measure, case, args.data_dir))
    for task in args.tasks:
        show(task, report.HEAD, report.lines(find(read(args.out), {"task": task})))
    drop_in = [line for task in DROP_IN if task in args.tasks for line in report.drop_in_lines(task, read(args.out))]
    show("Coming from DDP", report.DROP_IN_HEAD, drop_in)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    with one_thread():
        main()
