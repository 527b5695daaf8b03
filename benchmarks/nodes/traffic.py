"""The bytes that leave a node, as its interface counts them: at the start, in a step, and for a validation."""

import os
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from benchmarks.nodes.setups import SCHEMES, model_bytes, network, on_nodes, random_batch, sizes_of, trainer_of
from benchmarks.shared.meters import sent_by_interface
from benchmarks.shared.namespaces import INTERFACE
from benchmarks.shared.rows import Row, append_missing, find
from benchmarks.shared.trainer import quieten
from benchmarks.shared.workloads import Batch, Model, nesterov

SETUPS = ("ddp", "post-local-sgd", "gossip", "local-sgd", "diloco", "downpour")
HEAD = "set-up", "layout", "a step", "÷ DDP's", "a validation", "the start"

_ROUNDS = 3
_STEPS = dict.fromkeys(("gossip", "gossip-matching", "downpour"), 120)
"""These need more steps: gossip's partners are random, and a push may be in flight when the counter is read."""
_AFTER = 2  # steps between the last round and the validation, in which the replicas move apart


class Counted(Model):
    """Reads its node's counter while all ranks stand still.

    Args:
        first, last: the steps after which it is read in training.
    """

    def __init__(self, first: int, last: int) -> None:
        super().__init__(network(), nesterov)
        self._moments = {first: "first", last: "last", last + _AFTER: "trained"}
        self.sent: dict[str, int] = {}

    def _read(self, moment: str) -> None:
        dist.barrier()
        self.sent[moment] = sent_by_interface()[INTERFACE]
        dist.barrier()

    def setup(self, stage: str) -> None:
        self._read("connected")

    def on_train_start(self) -> None:
        self._read("started")

    def on_train_batch_end(self, outputs: Any, batch: Batch, batch_idx: int) -> None:
        if moment := self._moments.get(batch_idx + 1):
            self._read(moment)

    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        self.network(batch[0])

    def on_validation_end(self) -> None:
        self._read("validated")


def count(setup: str) -> dict[str, float]:
    """Train, and return what this rank's node has sent, in model sizes."""
    quieten()
    torch.set_num_threads(1)
    torch.manual_seed(int(os.environ["RANK"]))  # the start sends nothing if all ranks have the same weights
    period = SCHEMES[setup].period
    steps = _STEPS.get(setup, _ROUNDS * period)
    first = period + 2  # between two rounds, or after DDP has rebuilt its buckets
    model = Counted(first, first + steps)
    batches = [random_batch() for _ in range(first + steps + _AFTER)]
    loaders = DataLoader(batches, batch_size=None), DataLoader(batches[:1], batch_size=None)
    trainer_of(setup, max_epochs=1).fit(model, *loaders)
    sent = {moment: nbytes / model_bytes(model) for moment, nbytes in model.sent.items()}
    return {
        "step": (sent["last"] - sent["first"]) / steps,
        "validation": sent["validated"] - sent["trained"],
        "start": sent["started"] - sent["connected"],
    }


def busiest(layout: str, setup: str) -> dict[str, float]:
    """Return the most that any node has sent."""
    counts = on_nodes(sizes_of(layout), partial(count, setup))
    return {name: max(of_rank[name] for of_rank in counts) for name in counts[0]}


def measure(out: Path, package: str, layouts: Sequence[str], setups: Sequence[str]) -> None:
    """Append the missing rows."""
    for layout in layouts:
        for setup in setups:
            key = {"package": package, "layout": layout, "setup": setup}
            append_missing(out, key, partial(busiest, layout, setup))


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield a line for each of one package's rows."""
    for row in rows:
        step, validation, start = (float(row[name]) for name in ("step", "validation", "start"))
        ddp = find(rows, {"layout": row["layout"], "setup": "ddp"})
        share = f"{step / float(ddp[0]['step']):.3f}" if ddp else ""
        yield row["setup"], row["layout"], f"{step:.3f}", share, f"{validation:.2f}", f"{start:.2f}"
