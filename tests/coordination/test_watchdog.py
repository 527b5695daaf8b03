"""The watchdog tells a stalled rank from one that waits. The tests pass the time in, and poll the store themselves."""

import threading
from datetime import timedelta
from types import SimpleNamespace

import pytest
from helpers.schemes import SCHEMES
from helpers.waiting import LIMIT, until
from torch import distributed, nn

from lightning_gossip.coordination.stalls import Stalls
from lightning_gossip.coordination.stop import Stop, Stoppable, raise_stop
from lightning_gossip.coordination.watchdog import Progress, Watchdog
from lightning_gossip.host.hung_thread import current_frame
from lightning_gossip.membership.fixed import WAITING_MODULES

MINUTE = 60


def read_a_sample(released):
    released.wait(LIMIT)


def wait_for_a_partner(released):
    Stoppable(0, int, raise_stop).wait(released, float("inf"))


@pytest.fixture
def rank_in():
    """Return a function that adds a rank, whose training thread is blocked in the given function."""
    released, threads = threading.Event(), []

    def add(function, progress_minutes=None):
        number, thread = len(threads), threading.Thread(target=function, args=(released,))
        threads.append(thread)
        thread.start()
        until(lambda: current_frame(thread.ident).f_code.co_name == "wait")
        rank = SimpleNamespace(rank=number, timeout=timedelta(seconds=5 * MINUTE), stalls=Stalls(number))
        rank.stopped, rank.batches = None, 0
        limit = progress_minutes and timedelta(minutes=progress_minutes)
        rank.watchdog = Watchdog(
            lambda: rank, lambda: Progress(7, rank.batches, thread.ident), limit, pytest.fail, WAITING_MODULES
        )
        return rank

    yield add
    released.set()
    for thread in threads:
        thread.join(LIMIT)


def pass_minutes(minutes, ranks, store):
    for _ in range(minutes):
        causes = [rank.watchdog.advance(MINUTE) for rank in ranks]
        for rank in 2 * ranks:
            rank.stalls.poll(store)
    return causes


def test_waiting_ranks_name_every_stalled_rank_which_logs_its_stack_once(rank_in, caplog):
    ranks, store = [rank_in(each) for each in 2 * [wait_for_a_partner] + 2 * [read_a_sample]], distributed.HashStore()
    pass_minutes(4, ranks, store)
    assert not caplog.messages
    assert pass_minutes(7, ranks, store) == [None] * 4
    assert [message.partition(" (")[0] for message in caplog.messages if "waited" in message] == [
        f"rank {waits} has waited for {s} s: rank {hangs} has made no progress for {s} s at step 7, in read_a_sample"
        for s in (300, 600)
        for waits in (0, 1)
        for hangs in (2, 3)
    ]
    stacks = [message for message in caplog.messages if "Its stack" in message]
    assert [stack[:6] for stack in stacks] == ["rank 2", "rank 3"]
    assert "in read_a_sample\n" in stacks[0]


def test_a_long_step_of_all_ranks_is_not_reported(rank_in, caplog):
    assert pass_minutes(60, [rank_in(read_a_sample), rank_in(read_a_sample)], distributed.HashStore()) == [None, None]
    assert not caplog.messages


def test_a_stalled_rank_logs_its_stack_when_the_run_stops(rank_in, caplog):
    rank = rank_in(read_a_sample)
    rank.stopped = Stop("error", 1, 7, "its partner did not answer")
    pass_minutes(5, [rank], distributed.HashStore())
    assert caplog.text.count("Its stack") == 1


def test_only_the_stalled_rank_fails(rank_in):
    ranks, store = [rank_in(wait_for_a_partner, 10), rank_in(read_a_sample, 10)], distributed.HashStore()
    assert pass_minutes(9, ranks, store) == [None, None]
    waiting, stalled = pass_minutes(1, ranks, store)
    assert waiting is None
    assert stalled.startswith("it has made no progress for 600 s at step 7, in read_a_sample")


def test_a_slow_rank_neither_fails_nor_uses_the_store(rank_in):
    rank = rank_in(read_a_sample, 3)
    for _ in range(20):
        assert pass_minutes(2, [rank], store=None) == [None]
        rank.batches += 1


@pytest.mark.parametrize("value", [600, timedelta(0)])
def test_an_invalid_progress_timeout_is_an_error(value):
    with pytest.raises(ValueError, match="`progress_timeout` must be"):
        SCHEMES["downpour"].strategy(progress_timeout=value, start_method="popen")
    with pytest.raises(ValueError, match="`progress_timeout` must be"):
        SCHEMES["diloco"].loop(nn.Linear(1, 1), progress_timeout=value)
