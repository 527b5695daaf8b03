"""The CPU time of a round of gossip on two ranks, for each codec, with and without the outer step.

    python -m benchmarks.round_cost --results-dir logs/results  # up to three minutes per model
    python -m benchmarks.round_cost --table  # print the stored results

The ranks run `Gossip(period=8, delay=3)` in a plain loop, over TCP and with the default allocator. A round's cost is
the CPU time of all threads of a rank, minus that of the steps themselves, so it excludes waiting. The set-ups
alternate in the same two processes. Only AlexNet trains: the other models just change their weights once a round.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks import RESULTS
from benchmarks.from_scratch.tasks import TASKS
from benchmarks.shared.models import square_layers
from benchmarks.shared.options import at_least, listed, make_parser, one_of
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import Row, append, find, read, rounds_missing
from benchmarks.shared.side_by_side import Block, Meter, Plan, Setup, Values, run_rank
from benchmarks.shared.tables import median_and_range, show
from benchmarks.shared.workloads import Batch, Model
from lightning_gossip import Gossip

PERIOD, DELAY = 8, 3
SETUPS: dict[str, dict[str, Any]] = {
    "float32": {},
    "bfloat16": {"wire_dtype": "bfloat16"},
    "int8": {"wire_dtype": "int8"},
    "int4": {"wire_dtype": "int4"},
    "outer-int8": {"wire_dtype": "int8", "outer_momentum": 0.8},
    "outer-int4": {"wire_dtype": "int4", "outer_momentum": 0.8},
}
_TIME_LIMIT = 3600.0


def sgd_steps(model: Model) -> Iterator[None]:
    """Train on random images, one step per item."""
    optimizer, size = torch.optim.SGD(model.parameters(), lr=0.003, fused=True), TASKS["alexnet"].batch_size
    generator = torch.Generator().manual_seed(dist.get_rank())
    pixels = torch.randint(256, (size, 3, 32, 32), dtype=torch.uint8, generator=generator)
    for step in count():
        optimizer.zero_grad()
        model.training_step((pixels, torch.randint(10, (size,), generator=generator)), step).backward()
        optimizer.step()
        yield


def idle_steps(model: Model) -> Iterator[None]:
    """Change all weights once a round, by another amount on each rank."""
    while True:
        for parameter in model.parameters():
            parameter.detach().mul_(1 - 0.001 * (dist.get_rank() + 1))
        yield from [None] * PERIOD


@dataclass(frozen=True)
class Workload:
    """A network, its steps, and the number of exchanges that a block measures."""

    network: Callable[[], nn.Module]
    steps: Callable[[Model], Iterator[None]]
    exchanges: int


MODELS = {
    "alexnet": Workload(TASKS["alexnet"].model, sgd_steps, exchanges=12),
    "5000-tensors": Workload(partial(square_layers, 2500, 16), idle_steps, exchanges=2),
    "400-mb": Workload(partial(square_layers, 24, 2048), idle_steps, exchanges=1),
}


class StepTime(Meter):
    """The CPU time of the steps themselves."""

    def __init__(self) -> None:
        self._total = self._counted = 0.0

    def take(self, steps: Iterator[None]) -> None:
        """Take the next step."""
        began = time.thread_time()
        next(steps)
        self._total += time.thread_time() - began

    def begin(self) -> None:
        self._total = 0.0

    def end(self) -> None:
        self._counted = self._total

    def read(self, steps: int) -> Values:
        return {"compute_ms": 1e3 * self._counted / steps}


class Loop(Setup):
    """A plain loop with one of ``SETUPS``."""

    def __init__(self, name: str, workload: Workload, step_time: StepTime) -> None:
        super().__init__(name)
        self._workload, self._step_time = workload, step_time

    def train(self, model: Model, data: Iterable[Batch], block: Block) -> None:
        steps = self._workload.steps(model)
        with Gossip(model, period=PERIOD, delay=DELAY, shared_memory=False, **SETUPS[self.name]) as replicas:
            block.start()
            for _ in range(block.plan.total):
                with replicas.step():
                    self._step_time.take(steps)
                block.tick()


def measure(name: str, setups: list[str], rounds: list[int], out: Path) -> None:
    """Append a row for each block of a model; called on both ranks."""

    def report(setup: str, round_: int, values: Values) -> None:
        key = {"model": name, "setup": setup, "round": round_}
        if not find(read(out), key):
            append(out, [key | values], digits=5)
        print(f"{name}, block {round_ + 1} of {setup}: {round_ms(values):.1f} ms", flush=True)

    torch.set_flush_denormal(True)
    workload, step_time = MODELS[name], StepTime()
    loops = [Loop(setup, workload, step_time) for setup in setups]
    plan = Plan(steps=workload.exchanges * PERIOD, warm_up=PERIOD + DELAY + 1, cool_down=1)
    no_batch = torch.empty(0), torch.empty(0)
    run_rank(loops, Model(workload.network(), torch.optim.SGD), no_batch, rounds, report, plan, [step_time])


def round_ms(block: Row | Values) -> float:
    """Return the CPU time of a round of gossip."""
    return PERIOD * (float(block["cpu_ms"]) - float(block["compute_ms"]))


def lines(rows: list[Row], name: str) -> Iterator[tuple[str, ...]]:
    """Yield the costs of each set-up, with the median and the range over its blocks."""
    for setup in SETUPS:
        if blocks := find(rows, {"model": name, "setup": setup}):
            costs = [round_ms(block) for block in blocks]
            elapsed = [PERIOD * float(block["step_ms"]) for block in blocks]
            shares = [round_ms(block) / PERIOD / float(block["cpu_ms"]) for block in blocks]
            share = median_and_range(shares, ".1%") if MODELS[name].steps is sgd_steps else ""
            yield setup, median_and_range(costs, ".1f"), share, median_and_range(elapsed, ".0f")


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--models", type=listed(one_of(MODELS)), default=list(MODELS), help="the models")
    add("--setups", type=listed(one_of(SETUPS)), default=list(SETUPS), help="the codecs, also with the outer step")
    add("--rounds", type=at_least(1), default=3, help="blocks of each set-up")
    add_results_options(parser, RESULTS / "round_cost.csv")
    args = parser.parse_args(arguments)
    for name in () if args.table else args.models:
        if rounds := rounds_missing(find(read(args.out), {"model": name}), args.setups, args.rounds):
            run_ranks(2, partial(measure, name, args.setups, rounds, args.out), _TIME_LIMIT)
    head = "set-up", "CPU ms per round", "share of all CPU time", f"elapsed ms per {PERIOD} steps"
    for name in args.models:
        show(name, head, lines(read(args.out), name))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
