"""The elapsed time that a round adds on one node: two ranks in a custom loop, with default arguments."""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.nodes.setups import SCHEMES, TIME_LIMIT, TIMEOUT
from benchmarks.shared.models import square_layers
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.rows import Row, append, find, read, rounds_missing
from benchmarks.shared.side_by_side import Block, Meter, Plan, Setup, Values, run_rank
from benchmarks.shared.tables import median_and_range
from benchmarks.shared.workloads import Batch, Model
from lightning_gossip import Gossip, LocalSGD

SETUPS = {"gossip": Gossip, "local-sgd": LocalSGD}
HEAD = "set-up", "model, MB", "ms that a round adds", "÷ gossip's"

_WARM_UP, _MEASURED = 2, 4  # rounds; the first ones allocate their buffers
_WIDTH = 500  # a layer without a bias has 1 MB


class Changes(Meter):
    """Changes all weights in place of a training step, and keeps the time that this takes."""

    def __init__(self) -> None:
        self._total = self._counted = 0.0

    def make(self, model: Model) -> None:
        """Scale the weights, by another factor on each rank."""
        began = time.perf_counter()
        for parameter in model.parameters():
            parameter.detach().mul_(1 - 0.001 * (dist.get_rank() + 1))
        self._total += time.perf_counter() - began

    def begin(self) -> None:
        self._total = 0.0

    def end(self) -> None:
        self._counted = self._total

    def read(self, steps: int) -> Values:
        return {"compute_ms": 1e3 * self._counted / steps}


class Loop(Setup):
    """A loop in which the first step of each round changes the weights, and the other steps do nothing."""

    def __init__(self, name: str, changes: Changes) -> None:
        super().__init__(name)
        self._period, self._changes = SCHEMES[name].period, changes

    def plan(self, plan: Plan) -> Plan:
        return replace(plan, steps=_MEASURED * self._period, warm_up=_WARM_UP * self._period)

    def train(self, model: Model, data: Iterable[Batch], block: Block) -> None:
        # It has no gradients. Until an optimizer's first update, each exchange would also hash the weights.
        optimizer = torch.optim.SGD(model.parameters())
        with SETUPS[self.name](model) as replicas:
            for step in range(block.plan.total):
                with replicas.step():
                    if step % self._period == 0:
                        optimizer.step()
                        self._changes.make(model)
                block.tick()


def _alternate(out: Path, key: Mapping[str, Any], rounds: Sequence[int]) -> None:
    def report(setup: str, round_: int, values: Values) -> None:
        block = {**key, "setup": setup, "round": round_}
        added = SCHEMES[setup].period * (values["step_ms"] - values["compute_ms"])
        if not find(read(out), block):
            append(out, [block | {"round_ms": added}])
        print(f"block {round_ + 1} of {setup}: {added:.0f} ms a round", flush=True)

    torch.manual_seed(0)
    model = Model(square_layers(key["model_mb"], _WIDTH, bias=False), torch.optim.SGD)
    changes = Changes()
    loops = [Loop(name, changes) for name in SETUPS]
    no_batch = torch.empty(0), torch.empty(0)
    run_rank(loops, model, no_batch, rounds, report, Plan(cool_down=1, timeout=TIMEOUT), [changes])


def measure(out: Path, package: str, model_mb: int, rounds: int) -> None:
    """Append the missing blocks."""
    key = {"package": package, "model_mb": model_mb}
    if missing := rounds_missing(find(read(out), key), SETUPS, rounds):
        run_ranks(2, partial(_alternate, out, key, missing), TIME_LIMIT)


def round_ms(rows: list[Row], setup: str) -> dict[str, float]:
    """Return the time that a round adds in each of a set-up's blocks, by the blocks' round."""
    return {row["round"]: float(row["round_ms"]) for row in find(rows, {"setup": setup})}


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield the median and the range over each set-up's blocks, for one package's rows."""
    for size in dict.fromkeys(row["model_mb"] for row in rows):
        blocks = find(rows, {"model_mb": size})
        gossip = round_ms(blocks, "gossip")
        for setup in SETUPS:
            own = round_ms(blocks, setup)
            ratios = [own[round_] / gossip[round_] for round_ in own if round_ in gossip]
            yield setup, size, median_and_range(list(own.values()), ".0f"), median_and_range(ratios)
