"""Healthy custom loops that must neither warn nor wait."""

import pytest
import torch
from helpers.thread_replicas import run_loops

from lightning_gossip import Gossip, LocalSGD


def test_quantization_noise_in_a_warm_up_is_no_huge_update(caplog, monkeypatch):
    monkeypatch.setattr("helpers.thread_replicas.SHAPE", (16, 16))

    def body(loop):
        loop.model.weight.data.normal_(generator=torch.Generator().manual_seed(0))
        loop.replicas.adopt_first()
        for step in range(40):
            loop.optimizer.param_groups[0]["lr"] = 1e-7 * step
            loop.train(1)

    run_loops(2, body, Gossip, wire_dtype="int8")
    assert "orders of magnitude" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("kind", [Gossip, LocalSGD])
def test_no_rank_waits_for_the_round_of_a_step_in_which_its_partner_has_reached_a_collective(kind, overlap):
    def body(loop):
        loop.train([3, 1][loop.rank])
        with loop.replicas.step():
            ranks = loop.replicas.gather(loop.rank)
        before = loop.replicas.stats.exchanges
        loop.train(2)
        return ranks, loop.replicas.steps, loop.replicas.stats.exchanges - before

    assert run_loops(2, body, kind, period=1, overlap=overlap) == [([0, 1], 6, 2)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Gossip, LocalSGD])
def test_a_collective_may_bring_a_step_to_a_round_that_a_waiting_rank_has_passed(kind):
    def body(loop):
        if loop.rank == 0:
            with loop.replicas.step():
                loop.replicas.gather(None)
        else:
            loop.train(2)
            loop.replicas.gather(None)
        loop.replicas.wait_for_all()
        loop.train(2)
        return loop.replicas.steps, loop.replicas.stats.exchanges

    assert run_loops(2, body, kind, period=2) == [(4, 1)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [False, True])
def test_ranks_that_wait_within_a_step_release_their_partners_buffers(overlap):
    def body(loop):
        loop.train([8, 2, 3][loop.rank])
        with loop.replicas.step():
            return loop.replicas.gather(loop.rank)

    class Star:
        def choices(self, step, world_size):
            return [[1], [0], []] if step % 2 else [[2], [], [0]]

        def __repr__(self):
            return "Star"

    assert run_loops(3, body, Gossip, peers=Star(), overlap=overlap) == [[0, 1, 2]] * 3
