"""A barrier is one round trip to the store, and all ranks compute the same result from its list of arrivals."""

import ast
import gc
import math
import threading
from collections import Counter, OrderedDict, namedtuple
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import permutations

import numpy as np
import pytest
import torch
from helpers.waiting import LIMIT, TIMEOUT, until
from torch.distributed import HashStore

from lightning_gossip.coordination import arrivals
from lightning_gossip.coordination.arrivals import Arrival, as_text, complete, from_text, outcome
from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator


class Counting:
    """A connection that counts, by thread, the requests that wait for an answer."""

    def __init__(self, store):
        self.store, self.round_trips = store, Counter()

    def __getattr__(self, name):
        self.round_trips[threading.current_thread()] += name not in ("set", "append")
        return getattr(self.store, name)


@pytest.fixture
def coordinators():
    made = []

    def make(ranks, elastic):
        store = Counting(HashStore())
        for rank in range(ranks):
            place = lambda: store, rank, ranks, TIMEOUT
            made.append(ElasticCoordinator(*place, FaultTolerance()) if elastic else Coordinator(*place))
        return store, made

    yield make
    for coordinator in reversed(made):
        coordinator.close(grace=0)


@pytest.mark.parametrize("elastic", [False, True], ids=["fixed", "elastic"])
@pytest.mark.parametrize("ranks", [2, 8])
def test_the_last_rank_needs_one_round_trip_and_old_keys_go(coordinators, ranks, elastic):
    store, (last, *others) = coordinators(ranks, elastic)  # rank 0 also deletes the keys
    with ThreadPoolExecutor(ranks) as pool:
        for number in (1, 2, 3):
            waiting = [pool.submit(other.barrier, "a test", value=partial(str, other.rank)) for other in others]
            key = arrivals.key_of(number)
            until(lambda key=key: len(arrivals.read(store.store, key)) == ranks - 1)
            before = store.round_trips[threading.current_thread()]
            barrier = last.barrier("a test", value=lambda: "0")
            assert store.round_trips[threading.current_thread()] == before + 1
            assert barrier.values == tuple(map(str, range(ranks)))
            assert [each.result(LIMIT) for each in waiting] == [barrier] * (ranks - 1)
    until(lambda: not any(store.store.check([arrivals.key_of(number)]) for number in (1, 2)))


@pytest.mark.parametrize("elastic", [False, True], ids=["fixed", "elastic"])
def test_a_wait_for_all_follows_other_barriers_and_ends_in_one_round_trip(coordinators, elastic):
    store, (last, *others) = coordinators(3, elastic)
    with ThreadPoolExecutor(2) as pool:
        waiting = [pool.submit(each.wait_for_all, "the end", each.barrier) for each in others]
        until(lambda: len(arrivals.read(store.store, arrivals.key_of(1))) == 2)
        assert last.barrier("a validation").number == 1
        until(lambda: len(arrivals.read(store.store, arrivals.key_of(2))) == 2)
        before = store.round_trips[threading.current_thread()]
        barrier = last.wait_for_all("the end", pytest.fail)
        assert store.round_trips[threading.current_thread()] == before + 1
        assert [each.result(LIMIT) for each in waiting] == [barrier] * 2


@pytest.mark.parametrize("elastic", [False, True], ids=["fixed", "elastic"])
def test_a_wait_for_all_shares_the_values_from_after_the_barriers_that_it_followed(coordinators, elastic):
    (store, (last, other)), followed = coordinators(2, elastic), []

    def follow(reason):
        followed.append(reason)
        other.barrier(reason)

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(other.wait_for_all, "the end", follow, value=lambda: f"after {followed}")
        until(lambda: arrivals.read(store.store, arrivals.key_of(1)))
        last.barrier("a save")
        barrier = last.wait_for_all("the end", pytest.fail, value=lambda: "last")
        assert waiting.result(LIMIT).values == barrier.values == ("last", "after ['a save']")


def test_waits_for_different_reasons_do_not_hang(coordinators):
    def follow(reason):
        raise LookupError(reason)

    _, both = coordinators(2, elastic=False)
    with ThreadPoolExecutor(2) as pool:
        waiting = [pool.submit(each.wait_for_all, f"end {each.rank}", follow) for each in both]
        assert [str(each.exception(LIMIT)) for each in waiting] == ["end 1", "end 0"]


def test_ranks_that_wait_continue_without_a_rank_that_is_lost_meanwhile(coordinators):
    store, (first, second, _) = coordinators(3, elastic=True)
    with ThreadPoolExecutor(2) as pool:
        waiting = [pool.submit(each.barrier, "a test", value=partial(str, each.rank)) for each in (first, second)]
        until(lambda: len(arrivals.read(store.store, arrivals.key_of(1))) == 2)
        first.declare_lost(2, "a test")
        one, other = (each.result(LIMIT) for each in waiting)
    assert one == other
    assert (one.members, one.values) == ((0, 1), ("0", "1"))


def awaited(log_length):
    """The first entry of the log is the loss of rank 2; the second one admits its next process."""
    return [["0.0", "1.0", "2.0"], ["0.0", "1.0"], ["0.0", "1.0", "2.1"]][log_length]


def test_the_result_does_not_depend_on_when_a_rank_reads():
    entries = [(0, "0.0", 0), (1, "1.0", 0), (2, "2.0", 0), (0, "0.0", 1), (1, "1.0", 2), (2, "2.1", 2)]
    for order in permutations(Arrival(rank, "a test", name, log_length) for rank, name, log_length in entries):
        results = [complete(order[:read], awaited) for read in range(len(order) + 1)]
        first = next(read for read, result in enumerate(results) if result is not None)
        assert results[first:] == [list(order[:first])] * (len(results) - first)
        counted = results[first]
        assert {each.process for each in counted} >= set(awaited(max(each.log_length for each in counted)))


def test_ranks_that_yield_agree_on_whether_they_follow_a_caller_that_may_be_lost():
    entries = [(0, "0.0", 0), (1, "1.0", 0), (0, "0.0", 1), (1, "1.0", 1)]
    waiting = [Arrival(rank, "the end", name, log_length, yields=True) for rank, name, log_length in entries]
    found = set()
    for order in permutations([*waiting, Arrival(2, "a save", "2.0")]):
        results = [outcome(own, order[:read], awaited) for read in range(len(order) + 1) for own in waiting]
        [result] = {tuple(result) for result in results if result is not None}
        found.add(result[0].reason)
    assert found == {"the end", "a save"}


def test_claims_and_arrivals_with_another_reason_do_not_count():
    listed = [Arrival(1, "a save"), Arrival(0, "the end", "0.0", 1), Arrival(0, "a save", "0.0", 1)]
    assert complete(listed, awaited) is None
    assert complete([*listed, last := Arrival(1, "a save", "1.0", 1)], awaited) == [listed[2], last]


PLAIN = [None, True, -3, 0.1, -0.0, "a\nb'é", b"\x00", (), set(), (1,), [1, (2.5, {"a"})], {1: {"b": [None]}}]
PLAIN += [{(1, 2): 1.0}, {"type": "set", "of": []}, "\udc80", 10**100]


@pytest.mark.parametrize("value", PLAIN, ids=repr)
def test_plain_values_arrive_with_their_types(value):
    assert repr(from_text(as_text(value))) == repr(value)


def test_values_are_read_while_other_code_parses_python():
    """The collector's callback stands for another thread: those get their turn when the collector runs finalizers."""

    def parse(phase, info):
        ast.parse("1")

    value, thresholds = [(k, [k]) for k in range(20)], gc.get_threshold()
    text = as_text(value)
    gc.callbacks.append(parse)
    gc.set_threshold(5)
    try:
        read = from_text(text)
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(parse)
    assert read == value


def contains_itself():
    value = []
    value.append(value)
    return value


def nested(depth):
    return [nested(depth - 1)] if depth else []


OTHERS = {
    "nan": math.nan,
    "infinite": [-math.inf],
    "numpy": np.float64(1),
    "tensor": {"a": torch.ones(1)},
    "named tuple": namedtuple("Pair", "a b")(1, 2),
    "subclass": OrderedDict(),
    "long text": "a" * 3000,
    "long list": [0] * 1000,
    "huge number": 10**5000,
    "deep": nested(300),
    "long bytes": bytes(3000),
    "cycle": contains_itself(),
}


@pytest.mark.parametrize("name", OTHERS)
def test_other_values_are_left_to_a_collective(name):
    assert as_text(OTHERS[name]) is None
