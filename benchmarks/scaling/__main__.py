"""Seconds and bytes of a whole `fit` on 4 to 128 nodes, each with 20 Mbit/s up, 100 Mbit/s down and 40 ms RTT.

python -m benchmarks.scaling --results-dir logs/results  # measure the missing runs of all suites; needs root
python -m benchmarks.scaling --table

times:   gossip beside DDP, with a 2.4 MB model and two epochs of 24 one-second steps. DDP takes one step per epoch,
         because only the time outside the steps is compared.
counts:  every strategy with and without min_replicas, with a logger. The model has 17 kB, so most bytes coordinate.
starts:  unseeded initial weights, and a resume from a checkpoint that only node 0 has.
paths:   eight nodes with open ports, and with `lightning-gossip run` with and without --direct.

Bytes are those of a node's network interface, including headers. All nodes share this host's processors: if the CPU
seconds of a phase approach its seconds times the cores, the host was the limit.
"""

import json
import secrets
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

import torch

from benchmarks import RESULTS, ROOT
from benchmarks.scaling import report
from benchmarks.scaling.cluster import Cluster
from benchmarks.scaling.node import PHASES, STRATEGIES, Case, fit, warm_up
from benchmarks.shared.namespaces import exiting
from benchmarks.shared.options import at_least, listed, make_parser, one_of
from benchmarks.shared.ranks import PORT
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from lightning_gossip.__main__ import main as command_line

SUITES = ("times", "counts", "starts", "paths")
TIMED = ("times", "paths")
MOST = 64
"""More nodes than this are only counted, and only with gossip."""


def planned(suite: str, sizes: Sequence[int], repeats: int) -> Iterator[Case]:
    """Yield the runs of a suite, with those that are compared next to each other."""
    short = partial(Case, epochs=1, steps=16, step_seconds=0.25, logged=True)
    few = [nodes for nodes in sizes if nodes <= MOST]
    if suite == "times":
        for repeat, nodes in product(range(repeats), few):
            yield from (Case(nodes=nodes, repeat=repeat), Case(strategy="ddp", nodes=nodes, steps=1, repeat=repeat))
    elif suite == "counts":
        for nodes, strategy, elastic in product(sizes, STRATEGIES, (False, True)):
            if strategy == "ddp" and not elastic and nodes in few:
                yield short(strategy=strategy, nodes=nodes, model="17kB", steps=1)
            elif (strategy == "gossip" and not elastic) or (strategy not in ("ddp", "blocking") and nodes in few):
                yield short(strategy=strategy, nodes=nodes, model="17kB", elastic=elastic)
    elif suite == "starts":
        yield from (short(nodes=nodes, start=start, steps=1) for nodes in few for start in ("unseeded", "resumed"))
    else:
        for repeat, path in product(range(repeats), ("open", "direct", "relay")):
            yield Case(strategy="blocking", nodes=8, path=path, step_seconds=0.5, repeat=repeat)


def train(case: Case, folder: Path, checkpoint: str | None = None) -> list[dict[str, float]]:
    """Run ``case`` in ``folder``, and return the measurements of all nodes."""
    with Cluster(case.nodes, folder) as cluster:
        if case.path == "open":
            cluster.jobs.start_store()
            nodes = [cluster.jobs.start(node, partial(fit, case, checkpoint)) for node in range(case.nodes)]
        else:
            words = [*["--direct"] * (case.path == "direct"), "-m", fit.__module__, json.dumps(asdict(case))]
            first = ["--nnodes", str(case.nodes), "--host", cluster.address(0)]
            variables = {
                "LIGHTNING_GOSSIP_JOIN": f"{secrets.token_hex(16)}@{cluster.address(0)}:{PORT}",
                "PYTHONPATH": str(ROOT),
            }
            commands = [["run", *first * (node == 0), *words] for node in range(case.nodes)]
            nodes = [
                cluster.jobs.start_on(node, partial(command_line, each), **variables)
                for node, each in enumerate(commands)
            ]
        cluster.finish(nodes)
    return [json.loads((folder / f"result_{node}").read_text()) for node in range(case.nodes)]


def measure(case: Case, is_timed: bool) -> dict[str, float | None]:
    """Return the seconds on node 0, the CPU seconds of all ranks, and the counts of node 0 and of the median node."""
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as earlier:
        if case.start == "resumed":
            train(replace(case, nodes=2, epochs=1), Path(earlier))
            shutil.copytree(Path(earlier, "0", "saved"), Path(folder, "0", "saved"))
        nodes = train(case, Path(folder), "saved/epoch=0.ckpt" if case.start == "resumed" else None)
    for node in nodes:
        for unit in ("seconds", "cpu", "mb"):
            node[f"total_{unit}"] = sum(node[f"{phase}_{unit}"] for phase in PHASES)
            node[f"outside_{unit}"] = node[f"total_{unit}"] - node[f"steps_{unit}"]
    phases = (*PHASES, "outside", "total")
    times = {f"{phase}_seconds": nodes[0][f"{phase}_seconds"] for phase in phases}
    times["outside_cpu"] = sum(node["outside_cpu"] for node in nodes)
    row = {name: value if is_timed else None for name, value in times.items()}
    for name in (*(f"{phase}_mb" for phase in phases), "threads", "files"):
        row |= {f"first_{name}": nodes[0][name], f"median_{name}": median(node[name] for node in nodes)}
    return row


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--suites", type=listed(one_of(SUITES)), default=list(SUITES), help="what to measure")
    add("--nodes", type=listed(at_least(2)), default=[4, 16, 64, 128], help="numbers of nodes")
    add("--strategies", type=listed(one_of(STRATEGIES)), default=list(STRATEGIES), help="leave out the others")
    add("--repeats", type=at_least(1), default=3, help="number of times that each timed run is measured")
    add_results_options(parser, RESULTS / "scaling.csv")
    args = parser.parse_args(arguments)
    if not args.table:
        warm_up()
    for suite in () if args.table else args.suites:
        for case in planned(suite, args.nodes, args.repeats):
            if case.strategy in args.strategies and not find(read(args.out), key := {"suite": suite} | asdict(case)):
                print(case, flush=True)
                with exiting():
                    append(args.out, [key | measure(case, suite in TIMED)])
    report.write(read(args.out), args.out.with_suffix(".png"))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
