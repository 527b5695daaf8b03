"""The blocks, tasks and meters of the ranks."""

import time
from collections.abc import Iterable
from dataclasses import replace

import numpy as np
import torch
import torch.distributed as dist
from lightning.pytorch import Trainer
from torch import Tensor, nn

from benchmarks.network.schemes import (
    DOWNPOUR,
    GOSSIP,
    SETUPS,
    STALLING,
    make_strategy,
)
from benchmarks.shared.namespaces import burst_bytes
from benchmarks.shared.side_by_side import Block, LightningSetup, Meter, Plan, Setup, Values
from benchmarks.shared.workloads import Batch, Model, loss, nesterov
from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, GossipStrategy
from lightning_gossip.strategies.base import ReplicaStrategy

SLEEP = 0.02
"""Duration of a sleeping step in seconds."""
STALL_PROBABILITY = 0.1


class NetworkSetup(LightningSetup):
    """One of :data:`~benchmarks.network.schemes.SETUPS`, with its own block length.

    Args:
        name: the name of the set-up.
        steps: measured steps per block: a multiple of the period.
        warm_up: steps before them; a whole period, so that equally many exchanges begin and end in the measured steps.
    """

    def __init__(self, name: str, steps: int, warm_up: int) -> None:
        super().__init__(name, lambda seed: make_strategy(name, seed))
        self.steps, self.warm_up = steps, warm_up

    def plan(self, plan: Plan) -> Plan:
        """See :meth:`Setup.plan`."""
        return replace(plan, steps=self.steps, warm_up=self.warm_up)

    def train(self, model: Model, data: Iterable[Batch], block: Block) -> None:
        """See :meth:`Setup.train`."""
        if isinstance(model, Sleeper):
            model.round = block.round
        super().train(model, data, block)


def rate_setups(megabits: float, payload: float, seconds: float = 3.0) -> list[Setup]:
    """Return all set-ups, with blocks of about ``seconds`` on links of ``megabits`` · 10⁶ bits a second.

    Args:
        megabits: the bandwidth of each rank's uplink and downlink.
        payload: bytes of a snapshot.
        seconds: duration of the measured steps; at least two steps and one period are measured.
    """
    wire = payload * 8 / (megabits * 1e6)
    setups: list[Setup] = []
    for name in SETUPS:
        arguments = GOSSIP.get(name, {})
        period = DOWNPOUR["n_push"] if name == "downpour" else arguments.get("period", 1)
        transfer = 1.5 * wire if name == "ddp" else wire / period if name in GOSSIP else 0.0
        steps = max(2, period * round(seconds / (0.04 + transfer) / period), period)
        setups.append(NetworkSetup(name, steps, warm_up=max(2, period)))
    return setups


def sleeping_setups(steps: int = 384, warm_up: int = 64) -> list[Setup]:
    """Return the set-ups of the runs in which steps sleep; all have the same number of steps, and so equal stalls."""
    return [NetworkSetup(name, steps, warm_up) for name in STALLING]


class Sleeper(Model):
    """A small network whose steps sleep, as if every rank had its own processor.

    Args:
        factor: how many times as long a slow step takes.
        straggler: rank whose steps are all slow; without one, each rank's steps are slow with probability
            :data:`STALL_PROBABILITY`, by a draw that depends only on round, rank and step.
    """

    def __init__(self, factor: float, straggler: int | None) -> None:
        super().__init__(nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)), nesterov)
        self.factor, self.straggler = factor, straggler
        self.round = 0

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        inputs, labels = batch
        time.sleep(self.seconds(self.global_rank, batch_idx))
        return loss(self.network(inputs), labels)

    def seconds(self, rank: int, step: int) -> float:
        """Return how long ``rank`` sleeps at ``step``."""
        if self.straggler is not None:
            slow = rank == self.straggler
        else:
            slow = np.random.default_rng([self.round, rank, step]).random() < STALL_PROBABILITY
        return SLEEP * (self.factor if slow else 1.0)


def sleeping_task(factor: float, straggler: int | None) -> tuple[Model, Batch]:
    """Return a :class:`Sleeper`, the same on every rank, and its batch."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1234)
        return Sleeper(factor, straggler), (torch.randn(8, 64), torch.randint(10, (8,)))


class LinkMeter(Meter):
    """Share of a link's rate that an exchange uses, if all ranks exchange and none computes; for period 1.

    It is the payload divided by the time from before the snapshot until all data are sent and received, relative to the
    bucket's rate. Before each exchange the ranks wait at a barrier and pause, so that every bucket is full; a bucket's
    contents are subtracted from the payload.

    Args:
        megabits: the bandwidth of the link.
        exchanges: number of exchanges in the mean.
    """

    def __init__(self, megabits: float, exchanges: int = 3) -> None:
        self.megabits, self.exchanges = megabits, exchanges
        self._use: list[float] = []

    def start(self, trainer: Trainer | None) -> None:
        """See :meth:`Meter.start`; the replicas are still equal, and remain so."""
        self._use = []
        strategy = None if trainer is None else trainer.strategy
        if (
            not isinstance(strategy, (ElasticGossipStrategy, GossipStrategy))
            or strategy.exchange is None
            or strategy.scheme.schedule.period != 1
        ):
            return
        exchange = strategy.exchange
        for _ in range(self.exchanges):
            sent = exchange.stats.bytes_sent
            dist.barrier()
            time.sleep(0.1)
            start = time.perf_counter()
            exchange.begin_step()
            exchange.pause()
            seconds = time.perf_counter() - start
            exchange.end_step()
            if payload := exchange.stats.bytes_sent - sent:
                self._use.append((payload - burst_bytes(self.megabits)) * 8 / (self.megabits * 1e6 * seconds))

    def read(self, steps: int) -> Values:
        """See :meth:`Meter.read`."""
        return {"link_use": float(np.mean(self._use))} if self._use else {}


class TrafficMeter(Meter):
    """Payload that this rank sent, for the package's strategies."""

    def start(self, trainer: Trainer | None) -> None:
        """See :meth:`Meter.start`."""
        self._strategy = None if trainer is None else trainer.strategy

    def begin(self) -> None:
        """See :meth:`Meter.begin`."""
        self._bytes = self._sent()

    def end(self) -> None:
        """See :meth:`Meter.end`."""
        self._bytes = self._sent() - self._bytes

    def read(self, steps: int) -> Values:
        """See :meth:`Meter.read`."""
        counts = isinstance(self._strategy, ReplicaStrategy)
        return {"payload_mb": self._bytes / steps / 1e6} if counts else {}

    def _sent(self) -> int:
        strategy = self._strategy
        if isinstance(strategy, DownpourStrategy):
            return 0 if strategy.downpour_stats is None else strategy.downpour_stats.bytes_sent
        if isinstance(strategy, ReplicaStrategy) and strategy.exchange is not None:
            return int(strategy.exchange.stats.bytes_sent)
        return 0
