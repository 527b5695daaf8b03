"""A rank that is lost and rejoins before others notice is a new process: no rank mistakes it for the old one."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from helpers.gossip_failures import all_at_once, initial
from helpers.waiting import LIMIT, LOST_AFTER, TIMEOUT, until
from torch import nn
from torch.distributed import HashStore

from lightning_gossip.coordination.barrier import publish_step
from lightning_gossip.coordination.changes import JOINED, JOINING, LOST
from lightning_gossip.coordination.elastic.claims import claim_rank
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.coordination.elastic.member_log import MemberLog
from lightning_gossip.exchange.asynchronous import peers
from lightning_gossip.exchange.asynchronous.exchange import AsynchronousExchange
from lightning_gossip.membership import state_transfer
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.header import Header, Kind
from lightning_gossip.transport.link_pool import Links
from lightning_gossip.transport.pairwise.link_transport import LinkTransport, end_of_rank
from lightning_gossip.transport.pairwise.shared_memory import SLOTS


def coordinator_of(store: HashStore, rank: int, size: int, incarnation: int = 0) -> ElasticCoordinator:
    fault_tolerance = FaultTolerance(1, LOST_AFTER, f"host{rank}|{incarnation}|0")
    return ElasticCoordinator(lambda: store, rank, size, TIMEOUT, fault_tolerance, incarnation)


def lose_and_rejoin(store: HashStore, rank: int, size: int, by: int) -> None:
    """Write to the log at once that the rank ``rank`` was lost, claimed again, and is active."""
    log = MemberLog(size, by, lambda change: None)
    log.append(store, LOST, rank, 0, 1, "cut off")
    log.append(store, JOINING, rank, 1, 1, f"from rank {by}")
    log.append(store, JOINED, rank, 1, 1, f"from rank {by}")


def test_claiming_a_dead_rank_logs_the_step_of_its_loss() -> None:
    store = HashStore()
    publish_step(store, "0.0", 1203)
    publish_step(store, "1.0", 1204)
    store.set("process/1.0", "host|1|0")
    assert claim_rank(store, 1, 2, FaultTolerance(1, LOST_AFTER, "host|2|0", lambda _: True)) == 1
    log = MemberLog(2, 0, lambda change: None)
    log.read(store)
    assert str(log.last_change(1)) == "rank 1 lost at step 1,204 (its process is gone)"


def test_a_joining_rank_does_not_wait_for_a_donor_that_was_replaced() -> None:
    store = HashStore()
    log = MemberLog(3, 0, lambda change: None)
    log.append(store, LOST, 2, 0, 1, "it has ended")
    joiner = coordinator_of(store, 2, 3, incarnation=1)
    try:
        log.append(store, JOINING, 2, 1, 1, "from rank 0")
        donor = joiner.await_donor()
        assert donor == (0, 0)
        lose_and_rejoin(store, 0, 3, by=1)
        start = time.monotonic()
        assert state_transfer.state_of(donor, joiner, store) is None
        assert time.monotonic() - start < TIMEOUT.total_seconds() / 2
        assert not joiner.is_lost(0, 1), "the new process of rank 0 is not lost"
    finally:
        joiner.close()


def test_a_joining_rank_knows_the_incarnation_of_its_donor() -> None:
    store = HashStore()
    lose_and_rejoin(store, 0, 3, by=1)
    log = MemberLog(3, 0, lambda change: None)
    log.append(store, LOST, 2, 0, 1, "it has ended")
    joiner = coordinator_of(store, 2, 3, incarnation=1)
    try:
        log.append(store, JOINING, 2, 1, 1, "from rank 0")
        assert joiner.await_donor() == (0, 1)
    finally:
        joiner.close()


@pytest.mark.linux
def test_buffers_that_a_lost_process_held_are_free_after_its_rank_rejoins() -> None:
    store = HashStore()
    coordinator = coordinator_of(store, 0, 2)
    transport = LinkTransport(Links(store, end_of_rank(0), TIMEOUT), coordinator)
    try:
        transport.send_buffer(8, 8)
        coordinator._log.extend(store, 100)
        transport.post(Header(Kind.SNAPSHOT, 1, 8), [1], [1])
        assert transport._local_buffer is not None
        for slot in range(SLOTS):
            transport._local_buffer.acquire(slot, 1, 1)
        transport.reset(1)  # as after a barrier, if a rank skipped an exchange before it
        lose_and_rejoin(store, 1, 2, by=0)
        buffer = ThreadPoolExecutor(1).submit(transport.send_buffer, 8, 8)
        assert buffer.result(timeout=LIMIT).nbytes == 8
    finally:
        transport.close()
        coordinator.close()


@pytest.mark.parametrize("withdrawn", [False, True], ids=["requested", "withdrawn"])
def test_an_asynchronous_rank_sends_requests_to_a_rejoined_peer(
    withdrawn: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer's host is cut off: no link breaks, and the peer has rejoined before the other rank notices the loss."""
    if withdrawn:
        monkeypatch.setattr(peers, "ANSWER_TIMEOUT", 0.05)
    store, over = HashStore(), threading.Event()

    def body(rank: int) -> None:
        coordinator = coordinator_of(store, rank, 2)
        parameter = nn.Parameter(torch.tensor(initial(rank)))
        exchange = AsynchronousExchange(
            rank, 2, Schedule("uniform"), ElasticMixing(0.5), lambda: {"theta": parameter}, coordinator, store
        )
        mine: Any = exchange._partners
        try:
            if rank == 1:
                mine._decide = lambda peer, number: over.wait(LIMIT)  # it receives requests but does not reply
                coordinator.begin(LIMIT)
                over.wait(LIMIT)
                return
            coordinator.begin(LIMIT)
            exchange.begin_step()
            assert exchange.in_flight
            exchange.end_step()
            if withdrawn:
                time.sleep(0.1)
                exchange.begin_step()
                assert not exchange.in_flight
                exchange.end_step()
            lose_and_rejoin(store, 1, 2, by=0)
            while not coordinator.is_lost(1, 0):
                time.sleep(0.01)
            exchange.begin_step()
            exchange.end_step()
            exchange.begin_step()
            assert exchange.in_flight, "it sends a new request"
            until(lambda: store.check(["listener1.1/1"]))  # the rejoined process
            assert not mine._silent
        finally:
            over.set()
            exchange.close()
            coordinator.close()

    all_at_once(2, body)
