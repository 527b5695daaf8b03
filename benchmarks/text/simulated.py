"""Runs with all replicas in one process, for the commands ``benchmarks.settings`` and ``benchmarks.finetune``."""

from __future__ import annotations

import itertools
import math
import multiprocessing
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from common.data_shards import IndexSampler
from torch import nn
from torch.utils.data import Sampler

from benchmarks.shared.rows import Row, append
from benchmarks.shared.simulation import Batch, Method, Replica, Simulator
from benchmarks.shared.tables import spread
from lightning_gossip.compression.select import codec_for
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import SELECTORS


@dataclass(frozen=True)
class Run:
    """The settings of a run.

    Attributes:
        model: the name of the task's model.
        optimizer: the task's own optimizer, or ``muon`` for the matrices of a GPT's blocks.
        peers: selection of partners under elastic gossip; "all" stands for LocalSGD and DiLoCo, and "alone" for one
            replica that trains its shard of the data without the others.
        wire: dtype of LocalSGD's and DiLoCo's transfers: ``float32``, ``int8`` or ``int4``.
        rounds: ``even``: every ``period`` updates. ``lr``: as many rounds, at distances in proportion to 1 / lr², as in
            the quadratic synchronization rule (Gu et al. 2023, arXiv:2310.14423).
        ranks: replicas.
        steps: updates.
        period: updates from one round to the next; 1 stands for DDP.
        delay: updates from the start of a round to its application.
        outer_lr, outer_momentum, outer_warmup: the outer step; an lr of 1 and a momentum of 0 give LocalSGD.
        lr, momentum: the replicas' peak learning rate, and AdamW's β₁ or SGD's momentum.
        seed: decides the order of the data, and random weights.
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


Job = tuple[dict[str, Any], Run]
"""The columns that identify a row, and its run."""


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


def rounds_by_lr(steps: int, period: int, factor: Callable[[int], float]) -> set[int]:
    """Return the steps with a round for ``rounds="lr"``; ``factor`` gives a step's relative learning rate."""
    progress = torch.tensor([factor(step) ** 2 for step in range(steps)], dtype=torch.float64).cumsum(0)
    due = torch.arange(1, steps // period + 1) * (progress[-1] * period / steps)
    return {min(steps, int(step) + 1) for step in torch.searchsorted(progress, due)}


def method_of(run: Run, task: Task) -> Method:
    """Return the simulator's settings for a run."""
    nodes, steps = 1 if run.peers == "alone" else run.ranks, None
    if run.period == 1:
        return Method(exchange="ddp", nodes=nodes)
    if run.rounds == "lr":
        steps = rounds_by_lr(run.steps, run.period, task.replica(run).schedulers[0].lr_lambdas[0])
    return Method(
        exchange="gossip" if run.peers in SELECTORS else "rounds",
        nodes=nodes,
        period=run.period,
        steps=steps,
        delay=run.delay,
        codec=None if run.wire == "float32" else codec_for(run.wire),
        outer=OuterStep(run.outer_lr, run.outer_momentum, run.outer_warmup),
        peers=run.peers,
        seed=run.seed,
    )


def train(run: Run, task: Task) -> dict[str, float | None]:
    """Return the measurements of the consensus model at the end."""
    torch.set_num_threads(1)
    method = method_of(run, task)
    data = [task.batches(run, rank) for rank in range(method.nodes)]
    simulator = Simulator(partial(task.replica, run), method)
    simulator.train(list(map(next, data)) for _ in range(run.steps))
    with torch.no_grad():
        return task.measure(simulator.consensus())


def train_all(jobs: Iterable[Job], task: Task, file: Path, processes: int | None = None) -> None:
    """Train the jobs in parallel, by default on all cores, and append each row as soon as it is complete."""
    global _task  # the forks share its memory, whereas an argument would be pickled
    _task = task
    with multiprocessing.get_context("fork").Pool(processes) as pool:
        for row in pool.imap_unordered(_train_job, jobs):
            append(file, [row], digits=6)
            print(row, flush=True)


def _train_job(job: Job) -> dict[str, Any]:
    columns, run = job
    return columns | train(run, _task)


def against_ddp(seeds: list[Row], ddp: list[Row], same: Sequence[str]) -> list[str]:
    """Return three cells: the number of runs, their mean loss, and its gap to DDP's lowest.

    Args:
        seeds: rows that differ only in their seed.
        ddp: all rows of DDP.
        same: the columns in which two rows must agree to be compared.
    """
    key, lowest = itemgetter(*same), {}
    for row in ddp:
        lowest[key(row)] = min(float(row["loss"]), lowest.get(key(row), math.inf))
    gaps = [100 * (float(row["loss"]) / lowest[key(row)] - 1) for row in seeds if key(row) in lowest]
    return [str(len(seeds)), f"{fmean(float(row['loss']) for row in seeds):.4f}", spread(gaps, "+.1f", " %")]
