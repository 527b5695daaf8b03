"""The weights of Downpour's mean."""

import pytest

from lightning_gossip.rules.push_shares import PushShares


@pytest.mark.parametrize("workers", [1, 2, 5])
def test_workers_that_push_in_turns_have_equal_shares_from_the_start(workers):
    shares, everybody = PushShares(workers), range(workers)
    assert {shares.add(push % workers, everybody) for push in range(100)} == {1 / workers}


def test_workers_of_unequal_speeds_have_the_same_weight():
    shares = PushShares(2)
    weights = [shares.add(worker, (0, 1)) for worker in [0, 0, 0, 1] * 8]
    assert weights[-4:] == [10 / 16] * 4


@pytest.mark.parametrize("size", [3, 40, 500])
def test_rare_and_large_pushes_count_by_their_steps(size):
    shares, pushes = PushShares(2), [(0, 1)] * size + [(1, size - 1), (1, 1)]
    weights = [shares.add(worker, (0, 1), steps) for worker, steps in pushes * 12]
    assert weights[-len(pushes) :] == pytest.approx([0.5] * len(pushes), abs=0.02)


def test_a_worker_that_trains_alone_gets_the_whole_weight():
    shares = PushShares(4)
    weights = [shares.add(2, range(4)) for _ in range(32)]
    assert weights == sorted(weights)
    assert weights[-1] == 1


def test_pushes_of_lost_workers_do_not_count():
    assert PushShares(4).add(0, active=(0, 3)) == 0.5
