"""Step times of nodes on a limited link. The steps sleep, as if every rank had its own processor."""

import os
import time
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch.callbacks import LambdaCallback
from torch import Tensor
from torch.utils.data import DataLoader

from benchmarks.nodes.setups import SCHEMES, TIMEOUT, network, on_nodes, random_batch, sizes_of, trainer_of
from benchmarks.shared.rows import Row, append, find, read, rounds_missing
from benchmarks.shared.side_by_side import Block, Plan, Setup, Values, run_rank
from benchmarks.shared.tables import median_and_range
from benchmarks.shared.workloads import Batch, Model

SETUPS = ("none", "ddp", "gossip", "gossip-matching", "local-sgd")
HEAD = "set-up", "layout", "Mbit/s", "sleep, ms", "ms a step", "speedup over DDP", "ms that a round adds"
PLAN = Plan(steps=16, warm_up=2, cool_down=1, timeout=TIMEOUT)

_CONDITIONS = "layout", "rate_mbit", "sleep_ms"


class Padded(Model):
    """A network whose forward pass sleeps for ``seconds``."""

    def __init__(self, seconds: float) -> None:
        super().__init__(network(), partial(torch.optim.SGD, lr=0.01))
        self._seconds = seconds

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        time.sleep(self._seconds)
        return super().training_step(batch, batch_idx)


class Fit(Setup):
    """A ``fit`` with one of the schemes."""

    def plan(self, plan: Plan) -> Plan:
        """Warm up for a whole round, which connects the ranks."""
        return replace(plan, warm_up=max(plan.warm_up, SCHEMES[self.name].period))

    def train(self, model: Model, data: Iterable[Batch], block: Block) -> None:
        ticker = LambdaCallback(on_train_batch_end=lambda *_: block.tick())
        trainer = trainer_of(self.name, block.round, max_steps=block.plan.total, callbacks=[ticker])
        trainer.fit(model, DataLoader(data, batch_size=None))


def _alternate(out: Path, key: Mapping[str, Any], rounds: Sequence[int]) -> None:
    def report(setup: str, round_: int, values: Values) -> None:
        block = {**key, "setup": setup, "round": round_}
        if not find(read(out), block):
            append(out, [block | values], digits=5)
        print(f"block {round_ + 1} of {setup}: {values['step_ms']:.0f} ms a step", flush=True)

    warnings.filterwarnings("ignore", "Nothing will ever be exchanged")
    torch.manual_seed(0)
    model = Padded(key["sleep_ms"] / 1e3)
    torch.manual_seed(int(os.environ["RANK"]))
    run_rank(list(map(Fit, SETUPS)), model, random_batch(), rounds, report, PLAN)


def measure(out: Path, package: str, layout: str, megabits: int, sleep_ms: int, rounds: int) -> None:
    """Append the missing blocks."""
    key = {"package": package, "layout": layout, "rate_mbit": megabits, "sleep_ms": sleep_ms}
    if missing := rounds_missing(find(read(out), key), SETUPS, rounds):
        on_nodes(sizes_of(layout), partial(_alternate, out, key, missing), megabits)


def step_ms(rows: list[Row], setup: str) -> dict[str, float]:
    """Return the step times of a set-up's blocks, by round."""
    return {row["round"]: float(row["step_ms"]) for row in find(rows, {"setup": setup})}


def speedups(rows: list[Row], setup: str) -> list[float]:
    """Return DDP's step time divided by a set-up's, for each round of blocks under the same conditions."""
    ddp = step_ms(rows, "ddp")
    return [ddp[round_] / own for round_, own in step_ms(rows, setup).items() if round_ in ddp]


def added_ms(rows: list[Row], setup: str) -> list[float]:
    """Return the time that an exchange adds to the steps of its period, in the same way."""
    alone = step_ms(rows, "none")
    period = SCHEMES[setup].period
    return [period * (own - alone[round_]) for round_, own in step_ms(rows, setup).items() if round_ in alone]


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield the median and the range over each set-up's blocks, for one package's rows."""
    for conditions in dict.fromkeys(tuple(row[name] for name in _CONDITIONS) for row in rows):
        blocks = find(rows, dict(zip(_CONDITIONS, conditions, strict=True)))
        for setup in SETUPS:
            step = median_and_range(list(step_ms(blocks, setup).values()), ".0f")
            added = median_and_range(added_ms(blocks, setup), ".0f")
            yield setup, *conditions, step, median_and_range(speedups(blocks, setup)), added
