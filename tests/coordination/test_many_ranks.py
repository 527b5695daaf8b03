"""What a rank asks of the store does not grow with the number of ranks. Nothing here is timed."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from statistics import fmean, median

import pytest
from helpers.waiting import LIMIT, TIMEOUT, until
from torch.distributed import HashStore

from lightning_gossip.coordination import arrivals
from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.coordination.latest_values import LatestValues
from lightning_gossip.coordination.round_start import Rendezvous
from lightning_gossip.coordination.store.batched import AwaitedKeys, existing_values

MEMBERSHIPS = pytest.mark.parametrize("elastic", [False, True], ids=["fixed", "elastic"])
LARGE = 10


def size_of(value):
    if isinstance(value, list | tuple):
        return sum(map(size_of, value))
    return len(value) if isinstance(value, str | bytes) else 8


class Connection:
    """One rank's connection, which records the requests that have an answer."""

    def __init__(self, store):
        self.store, self.requests = store, []

    def __getattr__(self, name):
        def request(*arguments):
            answer = getattr(self.store, name)(*arguments)
            if name not in ("set", "append"):
                self.requests.append((name, str(arguments[0]), size_of(arguments) + size_of(answer)))
            return answer

        return request


@contextmanager
def ranks_of(size, elastic, timeout=TIMEOUT):
    """Yield the store, the coordinators, and threads for them. Each coordinator has its ``connections``."""
    store, ranks = HashStore(), []
    with ThreadPoolExecutor(size) as pool:
        try:
            for rank in range(size):
                connections = [Connection(store), Connection(store)]  # of the training thread and the helper threads
                place = iter(connections).__next__, rank, size, timeout
                tolerance = FaultTolerance(1, TIMEOUT, f"node{rank}|0|1|0", lambda process: False)
                ranks.append(ElasticCoordinator(*place, tolerance) if elastic else Coordinator(*place))
                ranks[-1].connections = connections
            yield store, ranks, pool
        finally:
            for rank in reversed(ranks):
                rank.stop_locally("error", "the test is over")
                rank.close(grace=0)


def await_arrivals(store, barrier, count):
    until(lambda: len(arrivals.read(store, arrivals.key_of(barrier))) >= count, look=0.02)


def the_same(futures):
    [result] = {future.result(LIMIT) for future in futures}
    return result


def counts_of_a_barrier(size, elastic):
    """Count while all ranks wait for the last one. A repeated request counts once, so time plays no role."""
    with ranks_of(size, elastic) as (store, ranks, pool):

        def meet(rank):
            return rank.barrier("a test", value=lambda: "the settings, " * 50)

        waiting = [pool.submit(meet, rank) for rank in ranks[:-1]]
        await_arrivals(store, 1, size - 1)
        logs = [rank.connections[0].requests for rank in ranks]
        before = list(map(len, logs))
        until(lambda: all(len(logs[k]) > before[k] + 2 for k in range(size - 1)), look=0.02)
        polls = [max(nbytes for _, _, nbytes in logs[k][before[k] + 1 :]) for k in range(size - 1)]
        assert the_same([*waiting, pool.submit(meet, ranks[-1])]).values == ("the settings, " * 50,) * size
        distinct = [{(name, key): nbytes for name, key, nbytes in log} for log in logs]
        helpers = [{key for _, key, _ in list(rank.connections[1].requests)} for rank in ranks]
        return {
            "bytes of a poll": median(polls),
            "bytes": fmean(sum(each.values()) for each in distinct),
            "requests": max(map(len, distinct)),
            "requests of the last rank": len(logs[-1]),
            "requests of helper threads": median(map(len, helpers)),
        }


@MEMBERSHIPS
def test_a_rank_of_64_asks_no_more_of_the_store_than_a_rank_of_8(elastic, monkeypatch):
    monkeypatch.setattr("lightning_gossip.coordination.arrival_views._HEADS_TIMEOUT", LIMIT)
    few, many = counts_of_a_barrier(8, elastic), counts_of_a_barrier(64, elastic)
    print(few, many, sep="\n")
    assert many["bytes of a poll"] <= 128 < few["bytes of a poll"]
    assert many["bytes"] <= few["bytes"]
    assert (few["requests of the last rank"], many["requests of the last rank"]) == (1, 2)
    assert many["requests"] <= 4 + 3 * 3  # those of the barrier, and three about each watched rank
    assert many["requests of helper threads"] <= few["requests of helper threads"] + 4


@MEMBERSHIPS
def test_waiting_ranks_follow_a_claim_and_leave_no_keys(elastic):
    with ranks_of(LARGE, elastic) as (store, (last, *others), pool):
        pending = last.actions.pending_barriers
        pending.watched = "the end"
        waiting = [pool.submit(rank.wait_for_all, "the end", rank.barrier, value=rank.rank.__str__) for rank in others]
        until(lambda: pending.is_awaited("the end"))
        assert last.claim("a save") == last.claim("a validation") == (0, "a save")
        assert last.barrier("a save").number == 1
        barrier = last.wait_for_all("the end", pytest.fail, value=lambda: "0")
        assert the_same(waiting) == barrier
        assert barrier.values == tuple(map(str, range(LARGE)))
        used = {key for rank in (last, *others) for _, key, _ in rank.connections[0].requests if "meet/1/" in key}
        until(lambda: not any(store.check([key]) for key in used))


def test_all_ranks_at_another_barrier_get_an_error():
    with ranks_of(LARGE, elastic=False) as (store, (first, *others), pool):
        pool.submit(first.barrier, "a save")
        await_arrivals(store, 1, 1)
        for future in [pool.submit(rank.barrier, "a validation") for rank in others]:
            assert "rank 0 is at 'a save'" in str(future.exception(LIMIT))


def die_before_publishing(rank, reason):
    def die(*arguments):
        raise SystemExit

    rank.connections[0].compare_set = die
    with pytest.raises(SystemExit):
        rank.barrier(reason)
    rank._end_threads()


def test_another_rank_publishes_the_result_if_the_last_one_dies():
    with ranks_of(LARGE, elastic=True) as (_, (*others, last), pool):
        waiting = [pool.submit(rank.barrier, "a test") for rank in others]
        until(lambda: all(rank.round_trips for rank in others))
        die_before_publishing(last, "a test")
        others[0].declare_lost(last.rank, "a test")
        assert the_same(waiting).members == tuple(range(LARGE)), "the list was complete before the loss"
        assert the_same([pool.submit(rank.barrier, "again") for rank in others]).members == tuple(range(LARGE - 1))


@pytest.mark.slow
def test_without_min_replicas_that_death_is_an_error():
    with ranks_of(LARGE, elastic=False, timeout=timedelta(seconds=2)) as (store, (*others, last), pool):
        waiting = [pool.submit(rank.barrier, "a test") for rank in others]
        until(lambda: store.check(["meet/1/arrivals/heads"]) and all(rank.round_trips for rank in others))
        die_before_publishing(last, "a test")
        assert "no sign of life" in str(waiting[-1].exception(LIMIT))


@pytest.mark.slow
def test_waiting_ranks_follow_a_second_caller_if_the_first_one_dies():
    with ranks_of(LARGE, elastic=True) as (store, (*others, first, second), pool):
        waiting = [pool.submit(rank.wait_for_all, "the end", rank.barrier) for rank in others]
        until(lambda: store.check(["meet/1/arrivals/heads"]))
        die_before_publishing(first, "a save")
        second.declare_lost(first.rank, "a test")
        assert first.rank not in pool.submit(second.barrier, "a save").result(LIMIT).members
        assert the_same([*waiting, pool.submit(second.wait_for_all, "the end", pytest.fail)]).number == 2


def test_one_rank_reads_the_reports_of_a_round_and_any_can_cancel_it():
    with ranks_of(LARGE, elastic=False) as (store, ranks, _):
        connection = Connection(store)
        meetings = [Rendezvous(connection, rank, "test", lambda: range(LARGE), False) for rank in ranks]
        try:
            met = [each.arrive({"step": k}, lambda reports: None) for k, each in enumerate(meetings)]
            cancelled = [each.arrive({}, pytest.fail) for each in meetings[1:]]
            cancelled[3].cancels.set()
            assert all(each.decided.wait(LIMIT) and each.error is None for each in met + cancelled)
        finally:
            for each in meetings:
                each.close()
    assert all(each.reports == {(k, 0): {"step": k} for k in range(LARGE)} for each in met)
    assert Counter(key for _, key, _ in connection.requests)[met[0].key] == 1


def test_logged_values_of_many_ranks_arrive_as_a_short_summary():
    connection = Connection(HashStore())
    ranks = [LatestValues(rank, lambda: range(64)) for rank in range(64)]
    for k, rank in reversed(list(enumerate(ranks))):
        rank.swap("done", float((k + 9) % 64)), rank.swap("takes", 1.0 + (k == 30))
        rank.poll(connection)
    for k in (5, 55):  # an ordinary rank, and the one with the minimum
        connection.requests.clear()
        ranks[k].poll(connection)
        [(_, _, nbytes)], own = connection.requests, (k + 9) % 64
        done, takes = ranks[k].swap("done", own), ranks[k].swap("takes", 1.0)
        assert nbytes < 200
        assert (len(done), min(own, *done), max(done)) == (63, 0, 63)
        assert fmean([own, *done]) == pytest.approx(31.5, abs=0.5)
        assert (39, 2) in zip(done, takes, strict=True)


def test_polls_for_many_keys_shrink_and_missing_keys_are_skipped():
    connection, awaited, keys = Connection(HashStore()), AwaitedKeys(), [f"{k:04}" for k in range(1024)]
    for key in (there := keys[:700] + keys[701:]):
        connection.set(key, key)
    assert existing_values(connection, keys) == [key.encode() for key in there]
    assert len(connection.requests) < 32
    assert not any(awaited.exist(connection, keys) for _ in range(20))
    assert connection.requests[-1][2] <= 40
    connection.requests.clear()
    connection.set(keys[700], "late")
    assert awaited.exist(connection, keys)
    assert len(connection.requests) < 10
