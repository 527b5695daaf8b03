"""Gossip lends the memory of its last snapshot to a consensus model, and never uses it while the loan lasts."""

import threading
import weakref

import pytest
import torch
from helpers.threaded_ranks import Rank, run_ranks
from helpers.waiting import LIMIT
from torch import nn

from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.pairwise.link_transport import LinkTransport

NBYTES = 4096
BOTH_TRANSPORTS = pytest.mark.parametrize("shared_memory", [True, False], ids=["shared memory", "links"])


def gossip(rank, shared_memory, period=1, delay=0):
    """Return an exchange, its parameter, and a function that makes steps in which the replicas drift apart."""
    weight = nn.Parameter(torch.zeros(NBYTES // 4))
    exchange = rank.exchange(Schedule(period=period), ElasticMixing(0.25), {"w": weight}, shared_memory, delay=delay)

    def train(steps):
        for _ in range(steps):
            exchange.begin_step()
            weight.data += rank.rank
            exchange.end_step()

    return exchange, weight, train


@BOTH_TRANSPORTS
def test_exchanges_and_a_loan_that_outlasts_them_do_not_change_each_other(shared_memory):
    barrier = threading.Barrier(2, timeout=LIMIT)

    def body(rank: Rank) -> list[float]:
        exchange, weight, train = gossip(rank, shared_memory)
        assert exchange.lend(NBYTES) is None, "there is no snapshot yet"
        for _ in range(2):
            train(1)
            barrier.wait()
            assert exchange.lend(NBYTES + 1) is None
            loan = exchange.lend(NBYTES).fill_(255)  # NaN as a snapshot
            assert exchange.lend(NBYTES) is None
            train(3)
            assert bool((loan == 255).all())
            del loan
        exchange.close()
        return weight.unique().tolist()

    distance = 2 - 0.5**7  # d ← d / 2 + 1, eight times
    assert run_ranks(2, body) == [[4 - distance / 2], [4 + distance / 2]]


@BOTH_TRANSPORTS
def test_a_snapshot_in_flight_is_not_lent(shared_memory):
    barrier = threading.Barrier(2, timeout=LIMIT)

    def body(rank: Rank) -> list[bool]:
        exchange, _, train = gossip(rank, shared_memory, period=2, delay=1)
        lent = []
        for steps in (2, 1):
            train(steps)
            exchange.pause()
            barrier.wait()
            lent.append(exchange.lend(NBYTES) is not None)
        exchange.close()
        return lent

    assert run_ranks(2, body) == [[False, True]] * 2


@pytest.mark.linux  # shared memory
def test_a_snapshot_that_a_partner_still_reads_is_not_lent():
    def body(rank: Rank) -> bool:
        transport = LinkTransport(rank.links, rank.coordinator)
        buffer = transport.send_buffer(64, 64)
        transport._local_buffer.acquire(0, reader=1, when=5)
        assert transport.lend(64) is None
        transport._local_buffer.forget(1)
        same = transport.lend(64).data_ptr() == buffer.data_ptr()
        transport.close()
        return same

    assert run_ranks(2, lambda rank: rank.rank == 1 or body(rank)) == [True, True]


def test_a_buffer_that_was_replaced_ends_with_its_loan():
    def body(rank: Rank) -> bool:
        exchange, _, train = gossip(rank, shared_memory=False)
        train(1)
        storage = weakref.ref(exchange.transport._payload.untyped_storage())
        loan = exchange.lend(NBYTES)
        train(3)
        assert storage() is not None
        del loan
        is_freed = storage() is None
        exchange.close()
        return is_freed

    assert run_ranks(2, body) == [True, True]
