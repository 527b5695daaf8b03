"""The package's default arguments on four simulated ranks, with the tasks of :mod:`benchmarks.from_scratch`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.from_scratch.simulation import Case, Simulation
from benchmarks.from_scratch.tasks import TASKS
from benchmarks.shared.simulation import Method
from lightning_gossip.compression.select import codec_for
from lightning_gossip.rules.outer import OuterStep

RANKS = 4
DDP_LR = {"resnet": 2.0, "gpt-small": 1.0, "alexnet": 4.0}
"""Multiples of each task's learning rate. DDP ends at a higher loss with half of them, and with twice as much."""


def method_of(strategy: str, settings: Mapping[str, Any], seed: int) -> Method:
    """Return the simulator's counterpart of a strategy with these settings."""
    if strategy == "ddp":
        return Method(exchange="ddp", nodes=RANKS)
    if strategy == "downpour":
        exchange = {"mean": "downpour", "sum": "downpour-sum"}[settings["reduction"]]
        return Method(exchange=exchange, nodes=RANKS, period=settings["n_push"], overlap=False)
    outer = {name.removeprefix("outer_"): value for name, value in settings.items() if name.startswith("outer_")}
    return Method(
        exchange="gossip" if strategy == "elastic-gossip" else "rounds",
        nodes=RANKS,
        period=settings["period"],
        overlap=settings["overlap"],
        codec=codec_for(settings["wire_dtype"]) if settings["wire_dtype"] else None,
        outer=OuterStep(**outer),
        seed=seed,
    )


def final_loss(task: str, method: Method, seed: int, data_dir: Path | None) -> float:
    """Train, and return the held-out loss of the consensus model; NaN if the run diverges."""
    case = Case(task=task, nodes=RANKS, lr=DDP_LR[task], seed=seed)
    return Simulation(TASKS[task], case, data_dir, method).run()["loss"]
