"""Simulation of replicas and times with many ranks. It uses the package's own schedule and mixing rule.

Nothing is trained or sent: replicas are short random vectors, and times are computed. Partners come from
:mod:`~lightning_gossip.rules.schedule` and mixing from :mod:`~lightning_gossip.rules.mixing`, for any number of ranks.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from lightning_gossip.rules.mixing import ElasticMixing, MixingRule, mix
from lightning_gossip.rules.schedule import Schedule

Seconds = NDArray[np.float64]
"""One value per rank; shape ``(ranks,)``."""

TCP_SHARE = 1448 / 1514
"""Share of TCP payload in the traffic of an Ethernet link with full frames of 1,500 bytes."""

BACKWARD_SHARE = 2 / 3
"""Share of a step's computing time in which gradients become available and an all-reduce can run."""

SNAPSHOT_SHARE, MIXING_SHARE = 0.2, 0.4
"""Shares of a rank's own time for an exchange over TCP (see the table of `benchmarks.exchange`): before the transfer,
and after it. The rest is for copies into and out of the kernel, which overlap with the transfer."""


@dataclass(frozen=True)
class Setting:
    """Configuration of a gossip run.

    Args:
        peers, probability, period, delay: same as the arguments of ``ElasticGossipStrategy``.
        alpha: α of elastic gossip.
        seed: seed of the schedule.
    """

    peers: str
    probability: float = 1.0
    period: int = 1
    delay: int = 0
    alpha: float = 0.5
    seed: int = 0

    def schedule(self) -> Schedule:
        """Return the schedule, which selects the partners."""
        return Schedule(self.peers, self.probability, self.period, self.seed)


@dataclass(frozen=True)
class Machine:
    """Model of time.

    Args:
        compute: computing time of a step in seconds; each rank has its own processor.
        payload: size in bytes of a snapshot, or of all gradients.
        bandwidth: bits per second of a rank's uplink and of its downlink.
        latency: latency in seconds between two ranks.
        exchange: a rank's own time in seconds for an exchange with one partner.
        stall_probability, stall_factor: probability that a rank's step takes longer, and the factor by which it does.
    """

    compute: float
    payload: float
    bandwidth: float
    latency: float = 1e-4
    exchange: float = 0.0
    stall_probability: float = 0.0
    stall_factor: float = 3.0

    @property
    def transfer(self) -> float:
        """Seconds that a payload takes on a link with no other traffic in this direction."""
        return self.payload * 8 / (self.bandwidth * TCP_SHARE)

    def step_times(self, ranks: int, rng: np.random.Generator) -> Seconds:
        """Draw the computing time of one step for each rank."""
        stalled = rng.random(ranks) < self.stall_probability
        return self.compute * np.where(stalled, self.stall_factor, 1.0)

    @property
    def mean_step(self) -> float:
        """Mean duration in seconds of a rank's step without waits."""
        return self.compute * (1 + self.stall_probability * (self.stall_factor - 1))


@dataclass(frozen=True)
class Uneven(Machine):
    """Model of time with a separate speed for each rank.

    Args:
        speeds: factor for the duration of each rank's steps.
    """

    speeds: tuple[float, ...] = ()

    def step_times(self, ranks: int, rng: np.random.Generator) -> Seconds:
        """See :meth:`Machine.step_times`."""
        return self.compute * np.array(self.speeds)


class Edges:
    """The transfers of one round, over all ranks.

    Args:
        pairs: sender and receiver of each transfer, in columns; shape ``(2, transfers)``.
        ranks: number of ranks.
    """

    def __init__(self, pairs: NDArray[np.int64], ranks: int) -> None:
        self.sender, self.receiver = pairs
        self.received = np.bincount(self.receiver, minlength=ranks)
        self.sent = np.bincount(self.sender, minlength=ranks)

    @classmethod
    def of(cls, schedule: Schedule, rule: MixingRule, step: int, ranks: int) -> Edges:
        """Return the transfers of all ranks at ``step`` under a mixing rule."""
        choices = schedule.choices(step, ranks)
        pairs = [(k, i) for i in range(ranks) for k in rule.transfers(choices, i).receive_from]
        return cls(np.array(pairs, dtype=np.int64).reshape(-1, 2).T, ranks)


class Observer(Protocol):
    """Interface of objects that simulate one aspect of a run, step by step."""

    def begin(self, edges: Edges | None) -> None:
        """Begin a step. ``edges`` are the transfers that start in it, or None."""

    def end(self, due: bool) -> None:
        """End a step. If ``due`` is set, the last transfers are applied."""


class Replicas:
    """Simulated replicas: random vectors to which an optimizer adds independent noise, and which partners mix.

    Args:
        values: initial replicas; shape ``(ranks, dimension)``.
        noise: standard deviation of the noise that an optimizer adds to each element in a step.
        rule: mixing rule.
        seed: seed of the noise.
    """

    def __init__(self, values: Tensor, noise: float, rule: MixingRule, seed: int = 0) -> None:
        self.values = values.clone()
        self.distances: list[float] = []  # sqrt(mean over ranks of ‖θ_i − θ̄‖² / dimension) at the end of each step
        self._noise = noise
        self._rule = rule
        self._generator = torch.Generator().manual_seed(seed)
        self._posted: tuple[Edges, Tensor] | None = None

    def begin(self, edges: Edges | None) -> None:
        """See :class:`Observer`."""
        if edges is not None:
            self._posted = (edges, self.values.clone())

    def end(self, due: bool) -> None:
        """See :class:`Observer`."""
        self.update()
        if due and self._posted is not None:
            self._mix(*self._posted)
            self._posted = None
        self.record_distance()

    def update(self) -> None:
        """Make one step of all ranks: add noise. Override it to train something else."""
        if self._noise:
            self.values += self._noise * torch.randn(self.values.shape, generator=self._generator)

    def record_distance(self) -> None:
        """Record the consensus distance. Called at the end of each step."""
        self.distances.append(self.values.var(dim=0, correction=0).mean().sqrt().item())

    def _mix(self, edges: Edges, snapshots: Tensor) -> None:
        """Mix all replicas. Ranks with the same number of partners share one call of the rule's own code."""
        by_receiver = np.argsort(edges.receiver, kind="stable")
        senders = edges.sender[by_receiver]
        first = np.cumsum(edges.received) - edges.received
        for partners in np.unique(edges.received[edges.received > 0]):
            receivers = np.flatnonzero(edges.received == partners)
            places = torch.from_numpy(receivers)
            received = [
                snapshots[torch.from_numpy(senders[first[receivers] + which])].flatten() for which in range(partners)
            ]
            mixed = self.values[places]
            mix([mixed], snapshots[places].flatten(), received, self._rule.weight(int(partners)))
            self.values[places] = mixed


class Clocks:
    """Simulated times at which the ranks begin their steps.

    A rank waits for transfers that are due, and a transfer starts when both ranks are ready. Transfers on the same link
    share its bandwidth equally for their whole duration. The busier link of the two ranks determines the speed.

    Args:
        ranks: number of ranks.
        machine: model of time.
        seed: seed of the stalls.
    """

    def __init__(self, ranks: int, machine: Machine, seed: int = 0) -> None:
        self.now: Seconds = np.zeros(ranks)
        self.means: list[float] = []  # mean over ranks of the time at the end of each step
        self._machine = machine
        self._rng = np.random.default_rng(seed)
        self._arrival: Seconds = np.zeros(ranks)
        self._mixing: Seconds = np.zeros(ranks)

    def begin(self, edges: Edges | None) -> None:
        """See :class:`Observer`."""
        if edges is None:
            return
        sender, receiver, machine = edges.sender, edges.receiver, self._machine
        crowd = np.maximum(edges.sent[sender], edges.received[receiver])
        own: Seconds = machine.exchange * edges.received.astype(np.float64)
        ready = self.now + SNAPSHOT_SHARE * own
        begun = np.maximum(ready[sender], ready[receiver])
        done = begun + machine.latency + machine.transfer * crowd
        self._arrival = np.zeros_like(self.now)
        for end in (sender, receiver):
            np.maximum.at(self._arrival, end, done)
        self._mixing = MIXING_SHARE * own
        self.now = self.now + own - self._mixing

    def end(self, due: bool) -> None:
        """See :class:`Observer`."""
        self.now = self.now + self._machine.step_times(len(self.now), self._rng)
        if due:
            self.now = np.maximum(self.now, self._arrival) + self._mixing
        self.means.append(float(self.now.mean()))


def simulate(setting: Setting, ranks: int, steps: int, observers: list[Observer]) -> float:
    """Simulate ``steps`` steps with all observers. Return the mean number of payloads that a rank sends per step."""
    schedule, rule = setting.schedule(), ElasticMixing(setting.alpha)
    posted, sent = None, 0
    for step in range(1, steps + 1):
        edges = Edges.of(schedule, rule, step, ranks) if schedule.is_round(step) else None
        if edges is not None:
            posted = step
            sent += len(edges.sender)
        due = posted is not None and step >= posted + setting.delay
        for observer in observers:
            observer.begin(edges)
            observer.end(due)
        posted = None if due else posted
    return sent / ranks / steps


def all_reduce_step(machine: Machine, ranks: int, steps: int = 200, seed: int = 0) -> float:
    """Return the mean duration in seconds of a step with synchronous training and a ring all-reduce.

    All ranks wait for the slowest. Then 2·N·(n − 1)/n bytes pass each link in 2·(n − 1) rounds. This overlaps with the
    backward pass, as with DDP's buckets. A step is never shorter than its forward pass and the all-reduce.
    """
    rng = np.random.default_rng(seed)
    transfer = 2 * machine.transfer * (ranks - 1) / ranks + 2 * (ranks - 1) * machine.latency
    total = 0.0
    for _ in range(steps):
        slowest = machine.step_times(ranks, rng).max()
        total += (1 - BACKWARD_SHARE) * slowest + max(BACKWARD_SHARE * slowest, transfer)
    return total / steps


def growth(values: list[float]) -> float:
    """Return the mean growth per step over the second half of a series."""
    first = len(values) // 2
    return (values[-1] - values[first]) / (len(values) - 1 - first)
