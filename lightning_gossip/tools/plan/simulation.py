"""Simulation of synchronous elastic gossip between its default pairs, and of DDP, with many ranks.

Nothing is trained or sent: replicas are short random vectors, and times are computed. Partners come from
:mod:`~lightning_gossip.rules.topologies` and mixing from :mod:`~lightning_gossip.rules.mixing`, for any number of
ranks.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.rules.mixing import mix
from lightning_gossip.rules.node_pairs import Nodes
from lightning_gossip.rules.topologies import Choices, Schedule

ALPHA = 0.5
"""α of elastic gossip: the default of the strategy."""

TCP_SHARE = 1448 / 1514
"""Share of TCP payload in the traffic of an Ethernet link with full frames of 1,500 bytes."""

BACKWARD_SHARE = 2 / 3
"""Share of a step's computing time in which gradients become available and an all-reduce can run."""

SNAPSHOT_SHARE, MIXING_SHARE = 0.2, 0.4
"""Shares of a rank's own time for an exchange over TCP (benchmarks/results/exchange.csv): before the transfer, and
after it. The rest is for copies into and out of the kernel, which overlap with the transfer."""


@dataclass(frozen=True)
class Hardware:
    """Model of time.

    Args:
        compute: computing time of a step in seconds; each rank has its own processor.
        speeds: factor for the duration of each rank's steps.
        payload: size in bytes of a snapshot, or of all gradients.
        bandwidth: bits per second of a node's uplink and of its downlink.
        latency: latency in seconds between two nodes.
        exchange: a rank's own time in seconds for an exchange with one partner.
        ranks_per_node: number of consecutive ranks that share a node and its link. They reach each other at once.
    """

    compute: float
    speeds: tuple[float, ...]
    payload: float
    bandwidth: float
    latency: float
    exchange: float = 0.0
    ranks_per_node: int = 1

    @property
    def nodes(self) -> Nodes:
        """The node of each rank."""
        return tuple(rank // self.ranks_per_node for rank in range(len(self.speeds)))

    @property
    def transfer(self) -> float:
        """Seconds that a payload takes on a link with no other traffic in this direction."""
        return self.payload * 8 / (self.bandwidth * TCP_SHARE)


def _steps(nodes: Nodes, period: int, delay: int, steps: int) -> Iterator[tuple[Choices | None, bool]]:
    """Yield for each step the partners of the round that begins in it, and whether the last round is applied in it.

    A rank without a partner stands for itself.
    """
    schedule = Schedule("hierarchical", period=period)
    ranks = len(nodes)
    for step in range(1, steps + 1):
        choices = schedule.choices(step, ranks, nodes)
        partners = np.where(choices < 0, np.arange(ranks), choices) if schedule.is_round(step) else None
        yield partners, step >= period and step % period == delay


def gossip_payloads(nodes: Nodes, period: int, steps: int) -> tuple[float, float]:
    """Return the mean number of snapshots in a step: those that a rank sends, and those that leave a node."""
    node_of = np.array(nodes)
    partners = np.stack([drawn for drawn, _ in _steps(nodes, period, 0, steps) if drawn is not None])
    sent = int((partners != np.arange(len(nodes))).sum())
    crossing = int((node_of[partners] != node_of).sum())
    return sent / len(nodes) / steps, crossing / len(set(nodes)) / steps


def gossip_distances(
    start: Tensor, noise: float, period: int, delay: int, steps: int, overlap: bool, ranks_per_node: int = 1
) -> list[float]:
    """Return sqrt(mean over ranks of ‖θ_i − θ̄‖² / dimension) at the end of each step.

    Args:
        start: initial replicas; shape ``(ranks, dimension)``.
        noise: standard deviation of the independent noise that an optimizer adds to each element in a step.
        period, delay, overlap: same as the arguments of ``ElasticGossipStrategy``.
        steps: number of steps.
        ranks_per_node: as in :class:`Hardware`.
    """
    values = start
    generator = torch.Generator().manual_seed(0)
    distances = []
    nodes = tuple(rank // ranks_per_node for rank in range(len(values)))
    for partners, is_due in _steps(nodes, period, delay, steps):
        before = values
        values = values + noise * torch.randn(values.shape, generator=generator)
        if partners is not None:
            snapshots = before if overlap else values
            own = snapshots.flatten().clone()
            received = snapshots[torch.from_numpy(partners)].flatten()
        if is_due:
            mix([values], own, [received], ALPHA)
        distances.append(values.var(dim=0, correction=0).mean().sqrt().item())
    return distances


def gossip_times(hardware: Hardware, period: int, delay: int, steps: int, overlap: bool) -> np.ndarray:
    """Return the time in seconds at which each rank ends each step; shape ``(steps, ranks)``.

    A transfer starts when both ranks are ready: before their step with ``overlap``, and else after it. A rank waits for
    it when it is due. The transfers that leave a node in a round share its link equally.
    """
    ranks = len(hardware.speeds)
    node_of = np.array(hardware.nodes)
    now = np.zeros(ranks)
    computing = hardware.compute * np.array(hardware.speeds)
    times = []
    for partners, is_due in _steps(hardware.nodes, period, delay, steps):
        if partners is not None:
            is_paired = partners != np.arange(ranks)
            own = hardware.exchange * is_paired
            ready = now + SNAPSHOT_SHARE * own + (0 if overlap else computing)
            crosses = node_of[partners] != node_of
            sharing = np.bincount(node_of, weights=crosses)[node_of]
            on_link = hardware.latency + hardware.transfer * np.maximum(sharing, sharing[partners])
            arrival = (np.maximum(ready, ready[partners]) + on_link * crosses) * is_paired
            now = now + own - MIXING_SHARE * own
        now = now + computing
        if is_due:
            now = np.maximum(now, arrival) + MIXING_SHARE * own
        times.append(now)
    return np.stack(times)


def all_reduce_step(hardware: Hardware, ranks: int) -> float:
    """Return the duration in seconds of a step with synchronous training and a ring all-reduce.

    All ranks wait for the slowest. Then 2·N·(n − 1)/n bytes pass each link in 2·(n − 1) rounds. This overlaps with the
    backward pass, as with DDP's buckets. A step is never shorter than its forward pass and the all-reduce.
    """
    transfer = 2 * hardware.transfer * (ranks - 1) / ranks + 2 * (ranks - 1) * hardware.latency
    slowest = hardware.compute * max(hardware.speeds)
    return (1 - BACKWARD_SHARE) * slowest + max(BACKWARD_SHARE * slowest, transfer)


def growth(values: list[float]) -> float:
    """Return the mean growth per step over the second half of a series."""
    first = len(values) // 2
    return (values[-1] - values[first]) / (len(values) - 1 - first)
