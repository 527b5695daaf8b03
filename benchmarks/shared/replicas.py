"""Trainings with all replicas in one process: their losses are those of real ones, up to rounding."""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import torch
from common.data_shards import IndexSampler
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import Sampler

from benchmarks.shared.rounds import AllReduced, Pairs, Run, round_steps
from lightning_gossip.rules.topologies import SELECTORS

Batch = tuple[Tensor, Tensor]


@dataclass
class Replica:
    """A network with its optimizers and the schedules of their learning rates.

    Attributes:
        loss: of a batch, with ``network``.
    """

    network: nn.Module
    loss: Callable[[Batch], Tensor]
    optimizers: list[torch.optim.Optimizer]
    schedules: list[LambdaLR]

    def step(self, batches: list[Batch]) -> None:
        """Make an update with the mean gradient of these batches, which have the same size."""
        self.network.zero_grad()
        inputs, labels = zip(*batches, strict=True)
        self.loss((torch.cat(inputs), torch.cat(labels))).backward()
        for part in (*self.optimizers, *self.schedules):
            part.step()

    @property
    def sizes(self) -> list[int]:
        """Numbers of elements of the trained parameters."""
        return [parameter.numel() for parameter in self._trained]

    @property
    def _trained(self) -> list[nn.Parameter]:
        return [parameter for parameter in self.network.parameters() if parameter.requires_grad]

    @property
    def parameters(self) -> Tensor:
        """The trained parameters, 1-D, as a copy."""
        return parameters_to_vector(self._trained).detach()

    @parameters.setter
    def parameters(self, values: Tensor) -> None:
        vector_to_parameters(values, self._trained)


class Task(ABC):
    """A network and its data."""

    @abstractmethod
    def replica(self, run: Run) -> Replica:
        """Return a replica at the start of a run, the same at each call."""

    @abstractmethod
    def batches(self, run: Run, rank: int) -> Iterator[Batch]:
        """Yield the batches of a rank without end."""

    @abstractmethod
    def measure(self, network: nn.Module) -> dict[str, float | None]:
        """Return ``loss`` and, for images, ``accuracy`` on held-out data."""


def endless(loader: Iterable[Batch], sampler: Sampler[int]) -> Iterator[Batch]:
    """Yield the batches of epoch after epoch, each in an order of its own."""
    assert isinstance(sampler, IndexSampler)
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        yield from loader


def train(run: Run, task: Task) -> dict[str, float | None]:
    """Return the measurements of the consensus model at the end."""
    torch.set_num_threads(1)
    data = [task.batches(run, rank) for rank in range(1 if run.peers == "alone" else run.ranks)]
    replicas = [task.replica(run) for _ in range(1 if run.period == 1 else len(data))]
    if run.period == 1:
        for _ in range(run.steps):
            replicas[0].step([next(batches) for batches in data])
    else:
        start = replicas[0].parameters
        exchange = Pairs(run, start) if run.peers in SELECTORS else AllReduced(run, start, replicas[0].sizes)
        rounds = round_steps(run, replicas[0].schedules[0].lr_lambdas[0])
        due: dict[int, list[Tensor]] = {}
        for step in range(1, run.steps + 1):
            if step in rounds:
                applied = min(step + run.delay, run.steps)
                due[applied] = exchange.moves(step, [replica.parameters for replica in replicas])
            for replica, batches in zip(replicas, data, strict=True):
                replica.step([next(batches)])
            if step in due:
                for replica, move in zip(replicas, due.pop(step), strict=True):
                    replica.parameters += move
    consensus = replicas[0]
    consensus.parameters = torch.stack([replica.parameters for replica in replicas]).mean(dim=0)
    with torch.no_grad():
        return task.measure(consensus.network)
