"""Nodes with several ranks each.

    python -m benchmarks.nodes --results-dir logs/results
    python -m benchmarks.nodes --results-dir logs/results --parts traffic --layouts 4+2
    python -m benchmarks.nodes --table  # print the stored results

traffic  the bytes that leave the busiest node, in model sizes; needs root and iproute2
steps    step times on a limited link; needs root, iproute2 and an idle machine
round    the time that a round adds on one node of two ranks; needs an idle machine

Existing rows are not measured again.
"""

from pathlib import Path

import torch._dynamo  # noqa: F401 - otherwise each forked rank imports it for its first optimizer

import lightning_gossip
from benchmarks import RESULTS
from benchmarks.nodes import one_node, step_times, traffic
from benchmarks.nodes.setups import SCHEMES, sizes_of
from benchmarks.shared.namespaces import exiting
from benchmarks.shared.options import at_least, listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import find, read
from benchmarks.shared.tables import show

PARTS = {"traffic": traffic, "steps": step_times, "round": one_node}
TITLES = {
    "traffic": "model sizes that leave the busiest node",
    "steps": "step times, median and range",
    "round": "a round on one node, median and range",
}


def layout(text: str) -> str:
    """Check a layout: an argument type."""
    sizes_of(text)
    return text


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--parts", type=listed(one_of(PARTS)), default=list(PARTS), help="what to measure")
    add("--package", default="current", help="label of the measured code, which keeps the rows of two versions apart")
    add("--layouts", type=listed(layout), default=["4+4", "8+8", "4+4+4", "4+2"], help="traffic: ranks of each node")
    add("--setups", type=listed(one_of(SCHEMES)), default=list(traffic.SETUPS), help="traffic: the strategies")
    add("--step-layout", type=layout, default="4+4", help="steps: ranks of each node")
    add("--rate", type=at_least(1), default=100, help="steps: Mbit/s of each node's link")
    add("--sleep-ms", type=at_least(0), default=50, help="steps: the time for which a step sleeps")
    add("--model-mb", type=at_least(1), default=400, help="round: the size of the model")
    add("--rounds", type=at_least(1), default=3, help="steps and round: blocks of each set-up")
    add("--out", type=Path, default=RESULTS, help="folder of the files nodes_PART.csv")
    add_results_dir(parser)
    add("--table", action="store_true", help="show the stored results without training")
    args = parser.parse_args(arguments)
    files = {part: args.out / f"nodes_{part}.csv" for part in args.parts}
    if not args.table:
        print(f"Measuring {Path(lightning_gossip.__file__).parent} as {args.package!r}", flush=True)
        with exiting():
            if "traffic" in files:
                traffic.measure(files["traffic"], args.package, args.layouts, args.setups)
            if "steps" in files:
                step_times.measure(
                    files["steps"], args.package, args.step_layout, args.rate, args.sleep_ms, args.rounds
                )
            if "round" in files:
                one_node.measure(files["round"], args.package, args.model_mb, args.rounds)
    for part, file in files.items():
        rows = read(file)
        for package in dict.fromkeys(row["package"] for row in rows):
            show(f"{package}: {TITLES[part]}", PARTS[part].HEAD, PARTS[part].lines(find(rows, {"package": package})))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
