"""Which traffic on a link extends the timeouts of a run."""

import queue
import time
from datetime import timedelta

import pytest
import torch
from helpers.waiting import LIMIT, TIMEOUT
from torch.distributed import HashStore

from lightning_gossip.coordination.link_monitor import LinkMonitor
from lightning_gossip.host.helper_thread import ThreadOwner
from lightning_gossip.transport.header import Header, Kind
from lightning_gossip.transport.link import FOR_EVER, Link, link_device
from lightning_gossip.transport.progress import STRIDE


class Pair:
    """Both ends of a link, whose monitors check only when the test says so."""

    def __init__(self, threads):
        store, never = HashStore(), timedelta(days=1)  # not a hang guard
        self.monitors = [LinkMonitor(store, never, threads, interval=never.total_seconds()) for _ in range(3)]
        self.sender = Link(store, link_device(), "a", "b", TIMEOUT, threads, self.monitors[0])
        self.receiver = Link(store, link_device(), "b", "a", TIMEOUT, threads, self.monitors[1])
        self._received = queue.SimpleQueue()

    def receive(self, payloads=1, timeout=None):
        for _ in range(payloads):
            self.receiver.receive(torch.empty(self.receiver.receive_header(timeout).nbytes, dtype=torch.uint8))
            self._received.put(None)

    def send_and_check(self, nbytes, before_each=lambda: None):
        """Send five payloads, each of which arrives between two checks."""

        def send():
            self.sender.send(Header(Kind.STATE, 0, nbytes), torch.zeros(nbytes, dtype=torch.uint8))
            self.sender.flush()

        for _ in range(5):
            before_each()
            self.sender.submit(send).result(LIMIT)
            self._received.get(timeout=LIMIT)
            self.check()

    def check(self):
        for monitor in self.monitors:
            monitor._talk({}, any(monitor._check(watched) for watched in monitor._watched.values()))

    @property
    def third_rank_waits(self):
        return self.monitors[2].has_progress()


@pytest.fixture
def pair():
    threads = ThreadOwner("test")
    yield Pair(threads)
    threads.close()


@pytest.mark.parametrize("nbytes", [STRIDE // 4, 4 * STRIDE])
def test_a_transfer_of_many_payloads_extends_the_timeout_of_all_ranks_until_it_falls_silent(pair, nbytes):
    began = time.monotonic()
    pair.receiver.submit(lambda: pair.receive(9))
    pair.send_and_check(nbytes)
    assert pair.monitors[1].own_progress_at >= began
    assert pair.third_rank_waits

    before = pair.monitors[2].any_progress_at
    pair.check()
    assert pair.monitors[2].any_progress_at == before


def test_a_few_bytes_are_no_progress(pair):
    pair.receiver.submit(lambda: pair.receive(9))
    pair.send_and_check(100)
    assert not pair.third_rank_waits


def test_short_transfers_do_not_hide_a_rank_that_hangs(pair):
    pair.send_and_check(4 * STRIDE, before_each=lambda: pair.receiver.submit(pair.receive))
    assert not pair.third_rank_waits


def test_requests_to_a_listening_end_do_not_hide_a_rank_that_hangs(pair):
    pair.receiver.submit(lambda: pair.receive(9, FOR_EVER))
    pair.send_and_check(4 * STRIDE)
    assert not pair.third_rank_waits
