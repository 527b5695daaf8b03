"""Only a difference that lasts makes a straggler. The clock is the test's own."""

import random
import time
from types import SimpleNamespace

import pytest
from torch.distributed import HashStore

from lightning_gossip.coordination import stragglers
from lightning_gossip.membership import pace


@pytest.fixture
def train(monkeypatch, caplog):
    """Return a function that runs synchronous steps of the given durations on four ranks, and returns the warnings."""
    clock = SimpleNamespace(monotonic=lambda: clock.now, now=time.monotonic())
    monkeypatch.setattr(stragglers, "time", clock)
    monkeypatch.setattr(pace, "time", clock)
    store = HashStore()
    ranks = (0, 1, 2, 3)
    coordinators = [SimpleNamespace(rank=rank, active=ranks, listeners=[], process_of=str) for rank in ranks]
    exchanges = [SimpleNamespace(step=0, stats=SimpleNamespace(wait_seconds=0.0)) for _ in ranks]
    paces = [pace.Pace(exchanges[rank], lambda rank=rank: coordinators[rank], 1) for rank in ranks]

    def run(steps, seconds_of, validation=0.0):
        for step in range(1, steps + 1):
            seconds = [seconds_of(rank, step) for rank in ranks]
            clock.now += max(seconds)
            for exchange, own in zip(exchanges, seconds, strict=True):
                exchange.step = step
                exchange.stats.wait_seconds = max(seconds) - own
            if validation:
                for each in paces:
                    each.stop()
                clock.now += validation
            for each, coordinator in zip(paces, coordinators, strict=True):
                each.after_batch()
                for listen in coordinator.listeners:
                    listen(store)
        return caplog.messages

    return run


@pytest.mark.parametrize("validation", [0, 1])
@pytest.mark.parametrize("slow", [0, 2])
def test_a_straggler_is_named_once_with_the_time_of_its_steps(train, slow, validation):
    [said] = train(200, lambda rank, step: 0.32 if rank == slow else 0.02, validation)
    assert said.startswith(f"Rank {slow} is a straggler, for which the others wait: its steps take 320 ms,")
    assert "take 20 ms." in said


def test_a_rank_that_becomes_slow_later_is_named(train):
    [said] = train(3000, lambda rank, step: 0.3 if rank == 3 and step > 2000 else 0.1)
    assert said.startswith("Rank 3 ")


def test_slow_spells_of_changing_ranks_are_not(train):
    generator = random.Random(0)
    spells = [generator.randrange(4) for _ in range(100)]  # each lasts for 2 s
    assert train(1000, lambda rank, step: 0.2 if rank == spells[(step - 1) // 10] else 0.1) == []


def test_a_slow_start_and_a_millisecond_are_not(train):
    assert train(20_000, lambda rank, step: (5 if step < 5 else 0.002) if rank == 0 else 0.001) == []
