"""Ranks with unequal numbers of steps: peers skip finished ranks, and step counters are equal again afterwards."""

from typing import Any

import numpy as np
import pytest
import torch
from helpers.threaded_ranks import Rank, Script, run_ranks
from helpers.waiting import TIMEOUT
from torch import nn

from lightning_gossip.rules.mixing import ElasticMixing, MixingRule, PullMixing, PushMixing
from lightning_gossip.rules.topologies import Schedule


@pytest.mark.parametrize("delay", [0, 1])
@pytest.mark.parametrize("peers", ["matching", "uniform"])
@pytest.mark.parametrize("rule", [ElasticMixing(0.5), PullMixing(), PushMixing()])
def test_finished_ranks_are_skipped_and_step_counters_become_equal(rule: MixingRule, peers: str, delay: int) -> None:
    lengths = [(3, 7, 5, 7), (6, 2, 6, 6)]  # batches of each rank in two epochs

    def body(rank: Rank) -> tuple[list[int], np.ndarray]:
        parameter = nn.Parameter(torch.full((4,), float(rank.rank)))
        schedule = Schedule(peers, period=delay + 1)
        exchange = rank.exchange(schedule, rule, {"theta": parameter}, delay=delay)
        rank.clock = lambda: exchange.step
        step_counters = []
        for epoch in lengths:
            for _ in range(epoch[rank.rank]):
                exchange.begin_step()
                exchange.end_step()
            step_counters.append(exchange.step)
            exchange.pause()
            barrier = rank.coordinator.barrier("the end of the epoch")
            exchange.continue_from(barrier.clock)
            if barrier.skipped:
                exchange.reset_links(barrier.number)
        exchange.finish()
        return [*step_counters, exchange.step], parameter.detach().numpy().copy()

    results = run_ranks(4, body)
    assert [step_counters for step_counters, _ in results] == [[3, 13, 13], [7, 9, 13], [5, 13, 13], [7, 13, 13]]
    final = np.stack([values for _, values in results])
    if isinstance(rule, ElasticMixing) or (peers == "matching" and isinstance(rule, PullMixing)):
        np.testing.assert_allclose(final.mean(axis=0), 1.5, rtol=1e-6)
    assert np.ptp(final[:, 0]) < 1.5, "replicas came together"


@pytest.mark.parametrize("shared_memory", [True, False])
def test_finished_ranks_do_not_delay_the_others(shared_memory: bool) -> None:
    """Ranks 1 and 2 enter the barrier after receiving rank 0's snapshots, but before applying them.

    Rank 0 then exchanges with rank 3.
    """
    schedule = Schedule(Script({2: (0, 1), 4: (0, 2), 6: (0, 3)}), period=2)
    batches = [7, 2, 4, 7]

    def body(rank: Rank) -> float:
        parameter = nn.Parameter(torch.full((4,), float(rank.rank)))
        exchange = rank.exchange(schedule, ElasticMixing(0.5), {"theta": parameter}, shared_memory, delay=1)
        for _ in range(batches[rank.rank]):
            exchange.begin_step()
            exchange.end_step()
        in_flight = exchange.in_flight
        exchange.pause()
        assert in_flight == (rank.rank in (1, 2))
        assert exchange.in_flight == in_flight, "it is not due yet"
        exchange.continue_from(rank.coordinator.barrier("the end of the epoch").clock)
        exchange.finish()
        return parameter[0].item()

    assert run_ranks(4, body, timeout=TIMEOUT) == [2.125, 0.5, 1.25, 2.125]


def test_a_request_to_end_lasts_until_all_ranks_reach_the_barrier() -> None:
    def body(rank: Rank) -> Any:
        if rank.rank == 0:
            rank.coordinator.barrier("the end", ending=True)
        else:
            while not rank.coordinator.asked_to_end:
                rank.coordinator.check()
            rank.coordinator.barrier("the end")
        return rank.coordinator.asked_to_end

    assert run_ranks(3, body) == [False] * 3
