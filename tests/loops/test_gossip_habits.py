"""Healthy custom gossip loops that must neither warn nor wait."""

import pytest
import torch
from helpers.thread_replicas import run_loops

from lightning_gossip import Gossip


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
def test_ranks_that_wait_within_a_step_release_their_partners_buffers():
    def body(loop):
        loop.train([8, 2, 3][loop.rank])
        with loop.replicas.step():
            return loop.replicas.gather(loop.rank)

    class Star:
        def choices(self, step, world_size):
            return [[1], [0], []] if step % 2 else [[2], [], [0]]

        def __repr__(self):
            return "Star"

    assert run_loops(3, body, Gossip, peers=Star()) == [[0, 1, 2]] * 3
