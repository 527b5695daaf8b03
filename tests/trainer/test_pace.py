"""Which ranks with fixed shares pause for others."""

import math

import pytest

from lightning_gossip.trainer.epochs.pace import lead_of


def test_a_faster_rank_is_ahead_by_the_time_that_the_slowest_needs_to_come_as_far():
    assert lead_of(0.5, 10.0, 0.25, [(0.4, 30.0), (0.45, 20.0)]) == pytest.approx(2.75)


@pytest.mark.parametrize(
    "other", [(0.4, 10.5), (0.6, 30.0), (math.inf, 30.0)], ids=["as fast", "further", "has no batches left"]
)
def test_no_rank_pauses_for_one_that_does_not_hold_up_the_epoch(other):
    assert lead_of(0.5, 10.0, 0.25, [other]) == 0
