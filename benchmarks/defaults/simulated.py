"""The package's default arguments on simulated ranks, with the tasks of :mod:`benchmarks.from_scratch`."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.optim import SGD, AdamW

from benchmarks.from_scratch.simulation import Case, Simulation
from benchmarks.from_scratch.tasks import FORECASTER, TASKS, Task
from benchmarks.shared.simulation import Method
from lightning_gossip.compression.select import codec_for
from lightning_gossip.rules.optimizer_kinds import Kind, kind_of
from lightning_gossip.rules.outer import OuterStep

_clipped = replace(FORECASTER, optimizer=partial(SGD, momentum=0.9, fused=True), lr=1.0, clip=0.01)
VARIANTS = {
    "forecaster": FORECASTER,
    "muon": replace(FORECASTER, optimizer=partial(AdamW, fused=True), lr=0.01, batches=1600, has_schedule=True),
    "clipped": replace(_clipped, has_schedule=True),
    "clipped-constant": _clipped,
}
"""The forecaster with other optimizers. The limit of 0.01 is so low that it clips every gradient."""


@dataclass(frozen=True)
class Problem:
    """A row of the table of defaults.

    Attributes:
        task: a key of ``TASKS`` or of ``VARIANTS``.
        lr: the learning rate, as a multiple of the task's.
        ranks: the numbers of ranks.
        uses_muon: whether Muon trains the hidden matrices.
    """

    task: str
    lr: float
    ranks: tuple[int, ...] = (4,)
    uses_muon: bool = False

    @property
    def definition(self) -> Task:
        """The model, the data and the optimizer."""
        return (TASKS | VARIANTS)[self.task]

    @property
    def is_adaptive(self) -> bool:
        """Whether the default factor applies to its optimizer."""
        optimizer = self.definition.optimizer([torch.zeros(1)], lr=self.lr)
        return kind_of(optimizer, optimizer.param_groups[0]) is Kind.NORMALIZED


HIGH_RATES = {
    "forecaster-0.01": Problem("forecaster", lr=10 / 3),
    "forecaster-0.03": Problem("forecaster", lr=10.0),
    "clipped-sgd-10": Problem("clipped-constant", lr=10.0),
}
"""Constant learning rates without a warm-up, above DDP's best."""

PROBLEMS = {
    "resnet": Problem("resnet", lr=2.0),
    "gpt-small": Problem("gpt-small", lr=1.0),
    "alexnet": Problem("alexnet", lr=4.0),
    "gpt-small-0.001": Problem("gpt-small", lr=0.2, ranks=(2, 4, 8)),
    "fine-tuning": Problem("fine-tuning", lr=1.0, ranks=(2, 4, 8)),
    "embeddings": Problem("embeddings", lr=1.0, ranks=(2, 4, 8)),
    "muon": Problem("muon", lr=1.0, uses_muon=True),
    "clipped-sgd": Problem("clipped", lr=3.0),
    **HIGH_RATES,
}
"""The first three have DDP's best learning rate: it ends at a higher loss with half of it, and with twice as much.

The next three have AdamW's default, or the rate of a single node.
"""


def method_of(strategy: str, settings: Mapping[str, Any], seed: int, ranks: int = 4) -> Method:
    """Return the simulator's counterpart of a strategy with these settings."""
    if strategy == "ddp":
        return Method(exchange="ddp", nodes=ranks)
    factor = {"adaptive_lr_scale": settings.get("adaptive_lr_scale", 1.0), "rise": settings.get("rise")}
    if strategy == "downpour":
        exchange = {"mean": "downpour", "sum": "downpour-sum"}[settings["reduction"]]
        return Method(exchange=exchange, nodes=ranks, period=settings["n_push"], overlap=False, **factor)
    outer = {name.removeprefix("outer_"): value for name, value in settings.items() if name.startswith("outer_")}
    return Method(
        exchange="gossip" if strategy == "elastic-gossip" else "rounds",
        nodes=ranks,
        period=settings["period"],
        overlap=settings["overlap"],
        codec=codec_for(settings["wire_dtype"]) if settings["wire_dtype"] else None,
        outer=OuterStep(**outer),
        seed=seed,
        **factor,
    )


def final_loss(problem: Problem, method: Method, seed: int, data_dir: Path | None) -> float:
    """Train, and return the held-out loss of the consensus model; NaN if the run diverges."""
    case = Case(task=problem.task, nodes=method.nodes, lr=problem.lr, seed=seed)
    if problem.uses_muon:
        case = replace(case, method="muon")
    return Simulation(problem.definition, case, data_dir, method).run()["loss"]
