"""The weights of Downpour's mean."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lightning_gossip.rules.push_shares import PushShares

PUSHES = st.lists(st.tuples(st.integers(0, 4), st.integers(0, 1000), st.sets(st.integers(0, 4))), min_size=1)
"""The worker of each push, its steps, and other active workers."""


@given(st.integers(1, 20), st.integers(1, 1000))
def test_workers_that_push_in_turns_have_equal_shares_from_the_start(workers, steps):
    shares, everybody = PushShares(workers), range(workers)
    assert {shares.add(push % workers, everybody, steps) for push in range(200)} == {1 / workers}


@given(PUSHES)
def test_a_weight_lies_between_the_mean_and_the_sum(pushes):
    shares = PushShares(5)
    for worker, steps, others in pushes * 10:
        assert 1 / len(active := others | {worker}) <= shares.add(worker, active, steps) <= 1


@given(PUSHES, st.integers(2, 50))
def test_weights_depend_only_on_the_ratios_of_the_steps(pushes, factor):
    shares, scaled = PushShares(5), PushShares(5)
    for worker, steps, _ in pushes * 10:
        assert shares.add(worker, range(5), steps + 1) == scaled.add(worker, range(5), factor * (steps + 1))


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


@pytest.mark.parametrize("ratio", [1, 3, 10, 100])
def test_a_barrier_at_which_all_workers_stop_together_changes_no_weight(ratio):
    """The second worker is slow, or the first one trains alone for long. Neither may restart the window."""
    stops, continues = PushShares(2), PushShares(2)
    for turn in range(30):
        for push, worker in enumerate([0] * ratio + [1]):
            if turn % 2 == push == 0:
                for report, each in product((stops.pause, stops.resume), (0, 1)):
                    report(each, (0, 1))
            assert stops.add(worker, (0, 1), 5) == continues.add(worker, (0, 1), 5)


def test_a_worker_that_returns_restarts_the_window_and_a_slow_one_does_not():
    for has_waited, expected in [(True, 1 / 4), (False, (31**2 + 1) / 32**2)]:
        shares = PushShares(4)
        assert [shares.add(0, range(4)) for _ in range(50)][-1] == 1
        if not has_waited:  # it comes to the barrier last
            shares.pause(1, range(4))
        shares.resume(1, range(4))
        assert shares.add(1, range(4)) == pytest.approx(expected, abs=0.002)


def test_a_restart_remembers_the_large_pushes_of_a_slow_link():
    shares, pushes = PushShares(2), [(0, 1)] * 40 + [(1, 40)]
    for worker, steps in pushes * 12 + [(0, 1)] * 400:
        shares.add(worker, (0, 1), steps)
    shares.resume(1, (0, 1))
    assert shares.add(1, (0, 1), 1) == pytest.approx(0.5, abs=0.005)
    weights = [shares.add(worker, (0, 1), steps) for worker, steps in pushes * 2]
    assert weights == pytest.approx([0.5] * len(weights), abs=0.02)
