"""Processor time of a round of two replicas for each weight, on one core and without a link, beside a plain copy.

    python -m benchmarks.second_machine.coding --results-dir logs/results  # a minute, and 3 GB of memory
    python -m benchmarks.second_machine.coding --table  # print existing results

A replica copies its parameters and, later, applies the result; only these two keep it from training. A helper thread
encodes the differences, and sums what has arrived. Rounds carry eighths of the model in turn, as on a slow link.
"""

from __future__ import annotations

import argparse
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from statistics import median

import torch
from torch import Tensor

from benchmarks import RESULTS
from benchmarks.shared.options import at_least, csv_file, listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import median_and_range, show
from lightning_gossip.compression.select import SIGN_LEVELS
from lightning_gossip.compression.sparse_sign import SparseSign
from lightning_gossip.exchange.outer_state import Cut, OuterState
from lightning_gossip.exchange.rounds.aggregation import BackgroundStep
from lightning_gossip.exchange.rounds.buffers import Round, RoundBuffers
from lightning_gossip.replica.snapshots.chunks import HOST
from lightning_gossip.replica.snapshots.flat import FlatLayout
from lightning_gossip.rules.fragments import rows_of
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.sync_interval import PARTS

FILE = RESULTS / "second_machine_coding.csv"
_LAYER = [(576, 576)] * 2 + [(192, 576)] * 2 + [(1536, 576)] * 2 + [(576, 1536), (576,), (576,)]
MODELS = {"13M": [(4915, 576), *_LAYER * 3, (576,)], "135M": [(49152, 576), *_LAYER * 30, (576,)]}
"""The tensors of SmolLM2-135M, and a tenth of them."""

PHASES = ("snapshot", "encode", "sum", "apply")


def cycle(parameters: dict[str, Tensor], state: OuterState, memory: RoundBuffers, m: int) -> dict[str, float]:
    """Make a round of each part, and a plain copy of it; return the nanoseconds of each phase for a weight."""
    shapes, spent = {name: p.shape for name, p in parameters.items()}, Counter[str]()

    def timed(phase: str, function: Callable[..., object], *arguments: object) -> None:
        start = time.thread_time_ns()
        function(*arguments)
        spent[phase] += time.thread_time_ns() - start

    for part in range(PARTS):
        sent = Cut(parameters, rows := rows_of(shapes, part, part + 1, PARTS))
        buffers = memory.for_weights(rows, partial(FlatLayout, sent, SparseSign(m)), m)
        round_ = Round(step=1, part=0, parameters=sent, buffers=buffers, members=(0, 1), weight=1.0, weights=(0.5, 0.5))
        step = BackgroundStep(round_, state.of(sent), rank=0)
        timed("snapshot", buffers.pseudo_gradient.pack, dict(sent))
        timed("encode", step.ready)
        step.received.chunk(2)[1].copy_(buffers.sent)
        timed("sum", step.copy_to_device, 1, step.received)
        timed("apply", round_.apply, state.global_parameters)
        other = Cut(parameters, rows_of(shapes, *((part + 4) % PARTS + k for k in (0, 1)), PARTS))  # not in the cache
        places = memory.for_weights(other.rows, partial(FlatLayout, other, SparseSign(m)), m).pseudo_gradient.views
        timed("copy", torch._foreach_copy_, [places[name] for name in other], list(other.values()))
    return {phase: total / sum(shape.numel() for shape in shapes.values()) for phase, total in spent.items()}


def measure(args: argparse.Namespace, model: str) -> None:
    """Append the rows of a model; the codes take turns."""
    parameters = {str(number): torch.randn(shape) for number, shape in enumerate(MODELS[model])}
    (state := OuterState(OuterStep())).track_new(parameters)
    for p in parameters.values():
        p.mul_(1.01)
    memory = RoundBuffers(FlatLayout(parameters, torch.int4), 2, HOST)
    for repetition in range(args.repetitions + 1):
        rows = [{"model": model, "m": m} | cycle(parameters, state, memory, m) for m in args.codes]
        if repetition:  # the first creates layouts, and touches the memory
            append(args.out, [row | {"total": sum(row[phase] for phase in PHASES)} for row in rows])


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--models", type=listed(one_of(MODELS)), default=list(MODELS), help="by their parameters")
    add("--codes", type=listed(int), default=list(SIGN_LEVELS), help="one of so many differences is sent")
    add("--repetitions", type=at_least(1), default=3, help="number of times that the round of each part is timed")
    add("--out", type=csv_file, default=FILE, help="existing rows are kept")
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without measuring")
    args = parser.parse_args()
    torch.set_num_threads(1)
    for model in () if args.table else args.models:
        if not find(read(args.out), {"model": model}):
            measure(args, model)
    rows, columns, cells = read(args.out), (*PHASES, "total", "copy"), []
    for model, m in dict.fromkeys((row["model"], row["m"]) for row in rows):
        found = find(rows, {"model": model, "m": m})
        medians = (f"{median(float(row[column]) for row in found):.2f}" for column in columns)
        copies = median_and_range([float(row["total"]) / float(row["copy"]) for row in found], ".1f")
        cells.append((model, m, *medians, copies))
    show("nanoseconds for a weight", ("model", "m", *columns, "times a copy"), cells)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
