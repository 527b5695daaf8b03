"""Barriers at which the rounds of ranks that are ahead must not change a waiting rank's parameters."""

import numpy as np
import pytest
import torch
from helpers.thread_replicas import run_loops

from lightning_gossip import DiLoCo, LocalSGD

pytestmark = [pytest.mark.parametrize("kind", [LocalSGD, DiLoCo]), pytest.mark.parametrize("overlap", [True, False])]


@pytest.mark.parametrize("steps", [(3, 4), (3, 9), (3, 9, 5), (9, 3)], ids=str)
def test_adopt_first_copies_the_weights_that_the_first_rank_has_loaded(kind, overlap, steps):
    def body(loop):
        loop.train(steps[loop.rank])
        if loop.rank == 0:
            torch.nn.init.constant_(loop.model.weight, 7)
        loop.replicas.adopt_first()
        return loop.train(0)

    np.testing.assert_array_equal(run_loops(len(steps), body, kind, period=2, overlap=overlap), 7)


def test_a_collective_between_forward_and_backward_changes_no_parameter(kind, overlap):
    def body(loop):
        before = loop.train(2 + 6 * loop.rank)
        with loop.replicas.step():
            loss = loop.model.weight.square().sum()
            loop.replicas.gather(loss.item())
            return before, torch.autograd.grad(loss, loop.model.weight)[0]

    for before, gradient in run_loops(2, body, kind, period=2, overlap=overlap):
        np.testing.assert_array_equal(gradient, 2 * before)


def test_a_waiting_rank_takes_part_in_later_rounds(kind, overlap):
    def body(loop):
        loop.train(2)
        loop.replicas.adopt_first()
        loop.train(6 * loop.rank)
        loop.replicas.gather(None)
        return loop.replicas.stats.exchanges

    assert run_loops(2, body, kind, period=2, overlap=overlap) == [4, 4]


@pytest.mark.parametrize("swaps_back_first", [False, True])
def test_weights_that_are_swapped_in_for_an_evaluation_enter_no_round(kind, overlap, swaps_back_first, caplog):
    def body(loop):
        loop.train(2 + 4 * loop.rank)
        weight = loop.model.weight
        trained, weight.data = weight.data, torch.full_like(weight, 1e6)
        if swaps_back_first:
            weight.data = trained
        loop.replicas.gather(None)
        assert swaps_back_first or (weight == 1e6).all()
        weight.data = trained
        return np.abs(loop.train(2)).max() < 100, loop.replicas.stats.exchanges

    assert run_loops(2, body, kind, period=2, overlap=overlap) == [(True, 4 if swaps_back_first else 2)] * 2
    assert caplog.text.count("Call `wait_for_all()` before") == (not swaps_back_first)
