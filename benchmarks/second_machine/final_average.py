"""How much loss does a compressed average cost? Two simulated replicas train with sparse signs at a constant rate.

    python -m benchmarks.second_machine.final_average --results-dir logs/results  # half a minute on one core
    python -m benchmarks.second_machine.final_average --table  # print existing results

The replicas sync every 16 steps. Their last differences to the global parameters are then averaged with the codec of
the rounds, as for a validation; with each more precise one, as at the end of a longer run; and exactly. Both tasks are
synthetic: a recommender with sparse embeddings, and a classifier with BatchNorm.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ConstantLR

from benchmarks import RESULTS
from benchmarks.shared.options import at_least, csv_file, listed, make_parser
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read, without_origin
from benchmarks.shared.simulation import Batch, Method, Replica, Simulator
from benchmarks.shared.tables import show
from lightning_gossip.compression.select import SIGN_LEVELS, codec_at

FILE = RESULTS / "second_machine_final_average.csv"
PERIOD, BATCH, HELD_OUT, CLASSES = 16, 64, 8192, 10
SENT_EXACTLY = 2048
"""Smaller tensors are not compressed in a consensus model."""


class Embeddings:
    """The label depends on four of 4,096 items, whose frequencies have a long tail."""

    def __init__(self) -> None:
        self.model = nn.Sequential(nn.EmbeddingBag(4096, 32, mode="sum"), nn.Linear(32, CLASSES))
        self.model[0].weight.data.mul_(0.01)
        self._scores = 1.5 * torch.randn(4096, CLASSES)

    def batch(self, size: int) -> tuple[Tensor, Tensor]:
        items = (4096 * torch.rand(size, 4) ** 3).long()
        return items, self._scores[items].sum(1).softmax(1)

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.Adam(model.parameters(), 3e-3, fused=True)


class BatchNorm:
    """The label comes from a random network."""

    def __init__(self) -> None:
        hidden = [layer for _ in range(2) for layer in (nn.Linear(96, 96), nn.BatchNorm1d(96), nn.ReLU())]
        self.model = nn.Sequential(*hidden, nn.Linear(96, CLASSES))
        self._first, self._second = torch.randn(96, 32) / 10, torch.randn(32, CLASSES)

    def batch(self, size: int) -> tuple[Tensor, Tensor]:
        inputs = torch.randn(size, 96)
        return inputs, ((inputs @ self._first).relu() @ self._second).softmax(1)

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), 0.1, 0.9, weight_decay=5e-4, fused=True)


TASKS = {"embeddings": Embeddings, "batchnorm": BatchNorm}


def averaged(shared: nn.Module, replicas: list[nn.Module], level: int | None) -> nn.Module:
    """Return the consensus model at a compression level; for None, the exact mean."""
    result = copy.deepcopy(shared).eval()
    for start, *tensors in zip(*(model.state_dict().values() for model in (result, *replicas)), strict=True):
        differences = [tensor - start for tensor in tensors]
        if level is not None and start.numel() >= SENT_EXACTLY:
            differences = list(map(codec_at(level).round_trip, differences))
        start.copy_(start + sum(differences) / len(differences))
    return result


def measure(name: str, m: int, steps: int) -> Iterator[dict[str, Any]]:
    """Train, and yield the held-out loss of each final average, with its gap to the exact mean in percent."""
    torch.manual_seed(0)
    task = TASKS[name]()
    held_out = task.batch(HELD_OUT)

    def loss(model: nn.Module, batch: Batch) -> Tensor:
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def make_replica() -> Replica:
        model = copy.deepcopy(task.model)
        return Replica(model, partial(loss, model), [ConstantLR(task.optimizer(model), factor=1.0)])

    rounds = range(PERIOD, steps, PERIOD)  # none after the last step
    simulator = Simulator(
        make_replica, Method(exchange="rounds", nodes=2, steps=rounds, overlap=False, codec=codec_at(m))
    )
    simulator.train([task.batch(BATCH), task.batch(BATCH)] for _ in range(steps))
    replicas, shared = [node.model for node in simulator.nodes], simulator.nodes[0].views(simulator.exchange.weights)
    for parameter, values in zip(task.model.parameters(), shared.values(), strict=True):
        parameter.data = values
    exact = loss(averaged(task.model, replicas, None), held_out).item()
    for level in (0, *(each for each in SIGN_LEVELS if each <= m)):
        found = loss(averaged(task.model, replicas, level), held_out).item()
        yield {"final": level, "loss": found, "exact": exact, "gap": 100 * (found / exact - 1)}


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    parser.add_argument("--codes", type=listed(int), default=[3, 15], help="group sizes of the rounds' sparse signs")
    parser.add_argument("--steps", type=at_least(1), default=400, help="steps of each replica")
    parser.add_argument("--out", type=csv_file, default=FILE, help="existing rows are kept")
    add_results_dir(parser)
    parser.add_argument("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    torch.set_num_threads(1)
    for name in () if args.table else TASKS:
        for m in args.codes:
            if not find(read(args.out), case := {"task": name, "steps": args.steps, "m": m}):
                append(args.out, [case | row for row in measure(name, m, args.steps)])
    columns = ("task", "steps", "m", "final m (0: int4)", "loss", "exact mean", "gap, %")
    show("the final average", columns, [tuple(without_origin(row).values()) for row in read(args.out)])
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
