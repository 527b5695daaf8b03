"""A request whose answer is lost reaches the store twice (store/reconnecting.py). Here every request does."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial, partialmethod

import pytest
from helpers.rejoin_common import let_all_come_soon
from helpers.threaded_loops import EVERY, Loops, ended
from helpers.waiting import LIMIT, LOST_AFTER, SOON, TIMEOUT, until
from torch.distributed import HashStore, Store

from lightning_gossip import Gossip, LocalSGD
from lightning_gossip.coordination.changes import JOINING
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.coordination.round_start import Rendezvous
from lightning_gossip.coordination.scaling import FEW

pytestmark = pytest.mark.faults


class Repeating(Store):
    def __init__(self):
        super().__init__()
        self.store = HashStore()

    def _request(self, method, *arguments):
        getattr(self.store, method)(*arguments)
        return getattr(self.store, method)(*arguments)

    def clone(self):
        return self

    set = partialmethod(_request, "set")
    append = partialmethod(_request, "append")
    add = partialmethod(_request, "add")
    check = partialmethod(_request, "check")
    compare_set = partialmethod(_request, "compare_set")
    get = partialmethod(_request, "get")
    multi_get = partialmethod(_request, "multi_get")
    wait = partialmethod(_request, "wait")
    delete_key = deleteKey = partialmethod(_request, "delete_key")


@pytest.fixture
def start(monkeypatch):
    let_all_come_soon(monkeypatch)
    store = Repeating()

    def coordinator_of(rank, size, incarnation=0):
        tolerance = FaultTolerance(1, LOST_AFTER, f"node{rank}|{incarnation}|0", lambda process: False)
        coordinator = ElasticCoordinator(lambda: store, rank, size, TIMEOUT, tolerance, incarnation)
        stack.callback(coordinator.close)
        return coordinator

    with ExitStack() as stack:
        yield coordinator_of


def test_a_process_and_a_later_one_are_admitted_once_each(start):
    donor = start(0, 3)
    for rank in (1, 2):
        donor.declare_lost(rank, "a test")
        (joiner := start(rank, 3, incarnation=1)).ask()
        until(lambda rank=rank: donor.candidate == (rank, 1), SOON)
        donor.admit()
        assert joiner.await_donor() == (0, 0)
    assert [change.rank for change in donor.changes if change.kind == JOINING] == [1, 2]


@pytest.mark.parametrize("size", [2, FEW + 1], ids=["small", "large"])
def test_ranks_agree_at_barriers_and_at_the_start_of_a_round(start, size):
    def meet(rank):
        barrier = rank.barrier("a test", value=partial(str, rank.rank))
        assert rank.agree(barrier, True)
        rendezvous = Rendezvous(rank._store, rank, "rounds", partial(range, size), elastic=True)
        arrival = rendezvous.arrive({}, lambda reports: None)
        assert arrival.decided.wait(LIMIT)
        return barrier.values, [process.rank for process in arrival.reports]

    with ThreadPoolExecutor(size) as pool:
        results = list(pool.map(meet, [start(rank, size) for rank in range(size)], timeout=LIMIT))
    assert results == [(tuple(map(str, range(size))), list(range(size)))] * size


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    "replicas",
    [partial(Gossip, shared_memory=False), partial(Gossip, asynchronous=True), partial(LocalSGD, period=2)],
    ids=["gossip", "asynchronous", "local sgd"],
)
def test_a_killed_rank_rejoins_and_trains(monkeypatch, replicas):
    def ends(loops):
        return any(stay.given is not None and stay.steps > stay.began_after + 2 * EVERY for stay in loops.stays)

    loops = Loops(monkeypatch, 3, {1: [(5, "posted"), None]}, ends, replicas)
    loops.store = Repeating()
    assert [stay.members for stay in ended(loops.go())] == [(0, 2, 1)] * 3
