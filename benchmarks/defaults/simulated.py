"""The package's default arguments on simulated ranks, with the tasks of :mod:`benchmarks.from_scratch`."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from benchmarks.from_scratch.simulation import Case, Simulation
from benchmarks.from_scratch.tasks import TASKS
from benchmarks.shared.simulation import Method
from lightning_gossip.compression.select import codec_for
from lightning_gossip.rules import adaptive_lr
from lightning_gossip.rules.outer import OuterStep


@dataclass(frozen=True)
class Problem:
    """A task of ``TASKS`` with a multiple of its learning rate, and the numbers of ranks in the table of defaults."""

    task: str
    lr: float
    ranks: tuple[int, ...] = (4,)

    @property
    def is_adaptive(self) -> bool:
        """Whether ``adaptive_lr_scale`` applies to its optimizer."""
        return adaptive_lr.is_adaptive(TASKS[self.task].optimizer([torch.zeros(1)], lr=self.lr))


PROBLEMS = {
    "resnet": Problem("resnet", lr=2.0),
    "gpt-small": Problem("gpt-small", lr=1.0),
    "alexnet": Problem("alexnet", lr=4.0),
    "gpt-small-0.001": Problem("gpt-small", lr=0.2, ranks=(2, 4, 8)),
    "fine-tuning": Problem("fine-tuning", lr=1.0, ranks=(2, 4, 8)),
    "embeddings": Problem("embeddings", lr=1.0, ranks=(2, 4, 8)),
}
"""The first three have DDP's best learning rate: it ends at a higher loss with half of it, and with twice as much.

The others have AdamW's default, or the rate of a single node.
"""


def method_of(strategy: str, settings: Mapping[str, Any], seed: int, ranks: int = 4) -> Method:
    """Return the simulator's counterpart of a strategy with these settings."""
    if strategy == "ddp":
        return Method(exchange="ddp", nodes=ranks)
    scale = settings.get("adaptive_lr_scale", 1.0)
    if strategy == "downpour":
        exchange = {"mean": "downpour", "sum": "downpour-sum"}[settings["reduction"]]
        return Method(exchange=exchange, nodes=ranks, period=settings["n_push"], overlap=False, adaptive_lr_scale=scale)
    outer = {name.removeprefix("outer_"): value for name, value in settings.items() if name.startswith("outer_")}
    return Method(
        exchange="gossip" if strategy == "elastic-gossip" else "rounds",
        nodes=ranks,
        period=settings["period"],
        overlap=settings["overlap"],
        codec=codec_for(settings["wire_dtype"]) if settings["wire_dtype"] else None,
        outer=OuterStep(**outer),
        seed=seed,
        adaptive_lr_scale=scale,
    )


def final_loss(problem: Problem, method: Method, seed: int, data_dir: Path | None) -> float:
    """Train, and return the held-out loss of the consensus model; NaN if the run diverges."""
    case = Case(task=problem.task, nodes=method.nodes, lr=problem.lr, seed=seed)
    return Simulation(TASKS[problem.task], case, data_dir, method).run()["loss"]
