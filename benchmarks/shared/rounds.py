"""Rounds of replicas in one process: LocalSGD, DiLoCo, and elastic gossip with or without an outer step."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_gossip.compression.select import codec_for
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Schedule


@dataclass(frozen=True)
class Run:
    """A run.

    Attributes:
        model: of the benchmark's tasks.
        optimizer: of the replicas: the task's own, or ``muon`` for the matrices of a GPT's blocks.
        peers: selection of partners under elastic gossip; "all" stands for LocalSGD and DiLoCo, and "alone" for one
            replica that trains its shard of the data without the others.
        wire: dtype of LocalSGD's and DiLoCo's transfers: ``float32``, ``int8`` or ``int4``.
        rounds: ``even``: every ``period`` updates. ``lr``: as many rounds, at distances in proportion to 1 / lr², as in
            the quadratic synchronization rule (Gu et al. 2023, arXiv:2310.14423).
        ranks: replicas.
        steps: updates.
        period: updates from one round to the next; 1 stands for DDP.
        delay: updates from the start of a round to its application.
        outer_lr, outer_momentum, outer_warmup: of the outer step; an lr of 1 and a momentum of 0 give LocalSGD.
        lr, momentum: of the replicas, AdamW's β₁ or SGD's momentum; the learning rate is the highest one.
        seed: of the order of the data, and of random weights.
        after: updates with DDP that made the weights at the start; 0 for random or pretrained weights.
        final_lr: learning rate at the end, relative to the highest.
    """

    model: str
    optimizer: str
    peers: str
    wire: str
    rounds: str
    ranks: int
    steps: int
    period: int
    delay: int
    outer_lr: float
    outer_momentum: float
    outer_warmup: int
    lr: float
    momentum: float
    seed: int
    after: int
    final_lr: float


class AllReduced:
    """LocalSGD and DiLoCo.

    Args:
        run: the run.
        start: the parameters of all replicas at the start, 1-D.
        sizes: number of elements of each parameter; blocks of 8 or 4 bits do not cross them.
    """

    def __init__(self, run: Run, start: Tensor, sizes: list[int]) -> None:
        self._outer = OuterStep(run.outer_lr, run.outer_momentum, run.outer_warmup)
        self._start, self._velocity = start, torch.zeros_like(start)
        self._sizes, self._codec = sizes, codec_for(run.wire)

    def moves(self, step: int, replicas: list[Tensor]) -> list[Tensor]:
        """Return the changes of all replicas in a round."""
        gradient = self._mean([self._start - replica for replica in replicas])
        self._outer.at(step).descend(self._start.clone(), self._start, self._velocity, gradient)
        return [self._start - replica for replica in replicas]

    def _mean(self, changes: list[Tensor]) -> Tensor:
        if self._codec is None or self._codec.view_dtype is not None:  # float32 is sent as it is
            return torch.stack(changes).mean(dim=0)
        return self._received(sum(map(self._received, changes)) / len(changes))

    def _received(self, values: Tensor) -> Tensor:
        return torch.cat([self._codec.round_trip(part) for part in values.split(self._sizes)])


class Pairs:
    """Elastic gossip with an outer step, α = ½."""

    def __init__(self, run: Run, start: Tensor) -> None:
        self._outer = OuterStep(run.outer_lr, run.outer_momentum, run.outer_warmup)
        self._schedule = Schedule(run.peers, period=run.period, seed=run.seed)
        self._rule = ElasticMixing(0.5)
        self._starts = [start.clone() for _ in range(run.ranks)]
        self._velocities = [torch.zeros_like(start) for _ in range(run.ranks)]

    def moves(self, step: int, replicas: list[Tensor]) -> list[Tensor]:
        """Return the changes of all replicas in a round."""
        choices = self._schedule.choices(step, len(replicas))
        states = list(zip(replicas, self._starts, self._velocities, strict=True))
        proposals = [self._outer.at(step).propose(*state) for state in states]
        moves = []
        for rank, (replica, start, velocity) in enumerate(states):
            partners = self._rule.transfers(choices, rank).receive_from
            mixed = -0.5 * sum((proposals[rank] - proposals[k] for k in partners), torch.zeros_like(replica))
            start.copy_(proposals[rank])
            self._outer.absorb(mixed, replica.clone(), start, velocity)
            moves.append(start - replica)
        return moves


def round_steps(run: Run, factor: Callable[[int], float]) -> set[int]:
    """Return the steps with a round; ``factor`` is the learning rate of a step, relative to the highest one."""
    if run.rounds == "even":
        return set(range(run.period, run.steps + 1, run.period))
    progress = torch.tensor([factor(step) ** 2 for step in range(run.steps)], dtype=torch.float64).cumsum(0)
    due = torch.arange(1, run.steps // run.period + 1) * (progress[-1] * run.period / run.steps)
    return {min(run.steps, int(step) + 1) for step in torch.searchsorted(progress, due)}
