"""The rows: scheme, exchange period and number of ranks."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

from lightning.pytorch.strategies import DDPStrategy, Strategy

from benchmarks.shared.ddp_hooks import post_local_sgd, power_sgd
from benchmarks.shared.trainer import plain_diloco
from lightning_gossip import ElasticGossipStrategy, LocalSGDStrategy

TIMEOUT = timedelta(minutes=10)
POWERSGD_START = 30
"""Updates with complete gradients before PowerSGD compresses them: those in which the learning rate warms up."""
POST_LOCAL_START = 100
"""Updates with an all-reduce before post-local SGD trains replicas independently; a multiple of each period."""
TITLES = {
    "ddp": "DDP",
    "powersgd-1": "DDP, PowerSGD rank 1",
    "powersgd-4": "DDP, PowerSGD rank 4",
    "post-local": "DDP, post-local SGD",
    "local-sgd": "LocalSGD",
    "diloco": "DiLoCo",
    "elastic": "elastic gossip",
    "elastic-outer": "elastic gossip, outer step",
    "asynchronous": "asynchronous gossip, outer step",
}
"""Titles of the schemes; those without a period exchange at every update."""
OUTER = ("diloco", "elastic-outer", "asynchronous")
"""The schemes with an outer step."""
PAIRWISE = ("elastic", "elastic-outer", "asynchronous")
"""The schemes in which pairs exchange."""


@dataclass(frozen=True)
class Choice:
    """The hyperparameters of a scheme.

    Attributes:
        lr: AdamW's, after the warm-up.
        outer_lr, outer_momentum: η and γ of an outer step; 1 and 0 are none.
        peers: the selection of peers, as in ``ElasticGossipStrategy``; or all.
        momentum: AdamW's β₁.
    """

    lr: float
    outer_lr: float = 1.0
    outer_momentum: float = 0.0
    peers: str = "all"
    momentum: float = 0.9


def chosen(scheme: str, model: str, after: int, **given: Any) -> Choice:
    """Return the best tried values, with one seed and 4 ranks; if none were tried, the best ones for ``nano``.

    Args:
        scheme: a key of :data:`TITLES`.
        model: a key of the example's ``SIZES``.
        after: number of updates before the run starts; 0: the weights are random.
        given: values that are not None replace the chosen ones.
    """
    best = (TRAINED if after else RANDOM)[scheme]
    best = replace(best, lr=RATES.get((model, after > 0), {}).get(scheme, best.lr))
    return replace(best, **{name: value for name, value in given.items() if value is not None})


TRAINED = {
    "ddp": Choice(8e-3),
    "powersgd-1": Choice(3e-3),
    "powersgd-4": Choice(3e-3),
    "post-local": Choice(5e-3),
    "local-sgd": Choice(5e-3),
    "diloco": Choice(1.5e-3, 0.7, 0.9),
    "elastic": Choice(5e-3, peers="exponential"),
    "elastic-outer": Choice(1.5e-3, 0.7, 0.9, "exponential"),
    "asynchronous": Choice(1.5e-3, 0.7, 0.9, "exponential"),
}
"""The best hyperparameters by scheme, for a start after some training under DDP."""
RANDOM = {scheme: replace(choice, lr=3e-3) for scheme, choice in TRAINED.items()} | {"ddp": Choice(6e-3)}
"""The best hyperparameters for a start from random weights; fewer were tried."""
RATES = {
    ("micro", True): {"diloco": 3e-3},
    ("micro", False): {"ddp": 3e-3},
}
"""AdamW's learning rates that differ from those of ``nano``: by model, and whether it starts after some training."""


@dataclass(frozen=True)
class Row:
    """A run.

    Args:
        scheme: a key of :data:`TITLES`.
        period: updates from one round to the next; 1 if every update has one.
        ranks: replicas.
        wire: dtype of transfers; None for the parameters' own.
    """

    scheme: str
    period: int = 1
    ranks: int = 4
    wire: str | None = None

    @property
    def id(self) -> str:
        """The row's id, such as ``ddp``, ``diloco-25``, ``diloco-25@8``, ``diloco-25-int4``."""
        period = f"-{self.period}" if self.period > 1 else ""
        wire = f"-{self.wire}" if self.wire else ""
        return f"{self.scheme}{period}{wire}" + (f"@{self.ranks}" if self.ranks != 4 else "")

    @property
    def title(self) -> str:
        """The row's title for tables and plots."""
        period = f", period {self.period}" if self.period > 1 else ""
        wire = f", {self.wire}" if self.wire else ""
        return f"{TITLES[self.scheme]}{period}{wire}" + (f", {self.ranks} ranks" if self.ranks != 4 else "")

    @property
    def validates(self) -> bool:
        """Whether the run has validations, which renew the anchor of 4 bits."""
        return self.wire == "int4" and self.scheme in PAIRWISE

    def strategy(self, seed: int, choice: Choice) -> Strategy:
        """Return the value for ``Trainer(strategy=…)``; ``seed`` is the schedule's."""
        if self.scheme == "ddp":
            return DDPStrategy(process_group_backend="gloo", timeout=TIMEOUT)
        if self.scheme.startswith("powersgd"):
            return power_sgd(int(self.scheme[-1]), POWERSGD_START, TIMEOUT)
        if self.scheme == "post-local":
            # torch's averager counts from 0: the first mean is after update POST_LOCAL_START
            return post_local_sgd(self.period, POST_LOCAL_START - 1, TIMEOUT)
        evaluate = "consensus" if self.validates else "replica"
        common: dict[str, Any] = {"period": self.period, "evaluate": evaluate, "timeout": TIMEOUT}
        if self.wire is not None:
            common["wire_dtype"] = self.wire
        if self.scheme == "local-sgd":
            return LocalSGDStrategy(**common)
        if self.scheme in OUTER:
            common |= {"outer_lr": choice.outer_lr, "outer_momentum": choice.outer_momentum}
        if self.scheme == "diloco":
            return plain_diloco(**common)
        if self.scheme == "asynchronous":
            common |= {"asynchronous": True, "load_balancing": False}
        return ElasticGossipStrategy(**common, alpha=0.5, peers=choice.peers, seed=seed)


_RARE = ("diloco", "elastic-outer", "local-sgd", "elastic", "post-local", "asynchronous")
ROWS = {
    row.id: row
    for row in (
        Row("ddp"),
        *(Row(scheme, 25) for scheme in _RARE),
        Row("diloco", 25, 8),
        Row("elastic-outer", 25, 8),
        *(Row(scheme, 100) for scheme in _RARE),
        *(Row("diloco", 25, ranks, "int4") for ranks in (4, 8)),
        Row("diloco", 15, wire="int4"),
        *(Row("elastic-outer", 25, ranks, wire) for wire in ("int8", "int4") for ranks in (4, 8)),
        Row("powersgd-1"),
        Row("powersgd-4"),
    )
}
"""The rows by id, in the order in which they are trained: the most important first."""
