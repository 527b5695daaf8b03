"""Compare the simulation of many replicas and their step counters with results worked out by hand."""

import math

import numpy as np
import pytest
import torch

from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.tools.plan.simulation import (
    TCP_SHARE,
    Hardware,
    all_reduce_step,
    gossip_distances,
    gossip_times,
    growth,
)


def start(ranks: int, dimension: int = 8) -> torch.Tensor:
    return torch.randn(ranks, dimension, dtype=torch.float64, generator=torch.Generator().manual_seed(3))


@pytest.mark.parametrize("ranks", [6, 7])
def test_simulated_mixing_equals_the_rule(ranks: int) -> None:
    expected = start(ranks)
    for step, distance in enumerate(
        gossip_distances(start(ranks), 0, period=1, delay=0, steps=5, overlap=False), start=1
    ):
        before = expected.clone()
        for rank, partner in enumerate(Schedule("matching").choices(step, ranks)):
            if partner >= 0:
                expected[rank] -= 0.5 * (before[rank] - before[partner])
        from_first_mean = (expected - start(ranks).mean(dim=0)).square().mean().sqrt()
        assert distance == pytest.approx(float(from_first_mean), rel=1e-12)


@pytest.mark.parametrize("overlap", [False, True])
def test_only_overlap_leaves_the_last_update_unmixed(overlap: bool) -> None:
    distances = gossip_distances(start(2), 1, period=1, delay=0, steps=3, overlap=overlap)
    assert [distance > 1e-12 for distance in distances] == [overlap] * 3


def test_a_delayed_exchange_is_applied_when_it_is_due() -> None:
    apart = [distance > 1e-12 for distance in gossip_distances(start(2), 0, period=4, delay=2, steps=8, overlap=True)]
    assert apart == [True] * 5 + [False] * 3, "posted at step 4, applied at the end of step 6"


@pytest.mark.parametrize(
    ("period", "delay", "overlap", "expected"),
    [
        (1, 0, False, 3.0),  # a transfer of 2 s follows 1 s of computation
        (1, 0, True, 2.0),  # a transfer of 2 s overlaps with 1 s of computation
        (4, 0, True, 5 / 4),  # three steps of 1 s, one of 2 s
        (4, 1, True, 1.0),  # two steps take as long as the transfer
    ],
)
def test_the_time_per_step_of_two_ranks(period: int, delay: int, overlap: bool, expected: float) -> None:
    machine = Hardware(compute=1.0, speeds=(1.0, 1.0), payload=2.0 / 8, bandwidth=1 / TCP_SHARE, latency=0.0)
    assert machine.transfer == pytest.approx(2.0)
    times = gossip_times(machine, period, delay, 16 * period, overlap)
    assert growth(times.mean(axis=1)) == pytest.approx(expected, rel=0.02)


def test_a_permanently_slow_rank_sets_the_pace_of_all() -> None:
    machine = Hardware(compute=1.0, payload=0.0, bandwidth=1.0, latency=0.0, speeds=(3.0, 1.0, 1.0, 1.0))
    times = gossip_times(machine, period=8, delay=0, steps=1600, overlap=False)
    assert growth(times.mean(axis=1)) == pytest.approx(3.0, rel=0.01)
    assert np.ptp(times[-1]) < 8 * 8 * 3.0, "the other ranks stay at most some rounds ahead"


def test_synchronous_training_waits_for_the_slowest() -> None:
    machine = Hardware(compute=1.0, speeds=(1.0, 3.0, 1.0, 1.0), payload=0.0, bandwidth=1.0, latency=0.0)
    assert all_reduce_step(machine, 4) == pytest.approx(3.0)


def test_ring_all_reduce_moves_twice_the_payload() -> None:
    machine = Hardware(compute=0.0, speeds=(1.0,) * 4, payload=1.0 / 8, bandwidth=1 / TCP_SHARE, latency=0.01)
    assert math.isclose(all_reduce_step(machine, 4), 2 * 3 / 4 + 6 * 0.01)
