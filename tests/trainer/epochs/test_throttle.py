"""Which ranks with fixed data shards pause for others."""

import math
from types import SimpleNamespace

import pytest

from lightning_gossip.trainer.epochs import throttle
from lightning_gossip.trainer.epochs.throttle import lead_of


def test_a_faster_rank_is_ahead_by_the_time_that_the_slowest_needs_to_come_as_far():
    assert lead_of(0.5, 10.0, 0.25, [(0.4, 30.0), (0.45, 20.0)]) == pytest.approx(2.75)


@pytest.mark.parametrize(
    "other", [(0.4, 10.5), (0.6, 30.0), (math.inf, 30.0)], ids=["as fast", "further", "has no batches left"]
)
def test_no_rank_pauses_for_one_that_does_not_hold_up_the_epoch(other):
    assert lead_of(0.5, 10.0, 0.25, [other]) == 0


class SimulatedRank:
    """The membership, the coordinator and the clock of one of two ranks."""

    def __init__(self, rank, values):
        self.place, self.values = SimpleNamespace(rank=rank), values
        self.coordinator = self.latest_values = self
        self.read_at, self.batches, self.pace = 0.0, 0, throttle.Throttle(self)

    def swap(self, name, value):
        self.values[self.place.rank, name] = value
        return [value for (rank, key), value in self.values.items() if key == name and rank != self.place.rank]


def seconds_of_ranks(duration):
    """Return when each rank ends 600 batches that last ``duration(rank, batch)``."""
    values = {}
    ranks = [SimulatedRank(rank, values) for rank in range(2)]
    while training := [each for each in ranks if each.batches < 600]:
        rank = min(training, key=lambda each: each.read_at)
        rank.read_at += rank.pace.pause_for(rank.batches, 600, rank.read_at)
        rank.pace.begin_batch(rank.read_at)
        rank.read_at += duration(rank.place.rank, rank.batches)
        rank.batches += 1
    return [each.read_at for each in ranks]


def test_equal_ranks_do_not_pause_for_each_others_slow_spells():
    seconds = seconds_of_ranks(lambda rank, batch: 0.3 if batch % 60 // 10 == 2 + 3 * rank else 0.1)
    assert seconds == pytest.approx([80, 80])


@pytest.mark.parametrize("since", [0, 300])
def test_a_fast_rank_ends_with_one_that_stays_slow(since):
    fast, slow = seconds_of_ranks(lambda rank, batch: 0.3 if rank and batch >= since else 0.1)
    assert slow == pytest.approx(180 - 0.2 * since)
    assert fast == pytest.approx(slow, abs=1)
