"""Heartbeats depend on nothing but the store, and reading the store waits for no device."""

import threading
from contextlib import closing

import pytest
import torch
from helpers.on_device import busy, counts, device, needs_mock_gpu, on_device
from helpers.waiting import LIMIT, TIMEOUT, until
from torch.distributed import HashStore

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.latest_values import LatestValues


def test_heartbeats_go_on_while_the_thread_that_reads_the_store_is_blocked():
    store, blocked, free = HashStore(), threading.Event(), threading.Event()
    with closing(Coordinator(lambda: store, 0, 1, TIMEOUT)) as coordinator:
        coordinator.actions.pending_barriers.after_poll = lambda store: (blocked.set(), free.wait(LIMIT))
        assert blocked.wait(LIMIT)
        before = store.add("alive/0", 0)
        try:
            until(lambda: store.add("alive/0", 0) > before + 1)
        finally:
            free.set()


def test_an_error_of_that_thread_ends_the_rank():
    with closing(Coordinator(HashStore, 0, 1, TIMEOUT)) as coordinator:
        coordinator.actions.pending_barriers.after_poll = lambda store: 1 / 0
        assert "ZeroDivisionError" in str(coordinator.await_stop(10))


@pytest.mark.device
@needs_mock_gpu
def test_logged_values_are_passed_on_without_waiting_for_the_device():
    def log_twenty():
        store = HashStore()
        own, other = (LatestValues(rank, lambda: (0, 1)) for rank in range(2))
        values = torch.arange(20.0).to(device())
        other.swap("0", 0.0)
        busy(0.3)
        counts.clear()
        for name, value in enumerate(values):
            own.swap(str(name), value)

        def received():
            own.poll(store)
            other.poll(store)
            return [theirs for name in range(20) for theirs in other.swap(str(name), 0.0)]

        until(lambda: len(received()) == 20)
        return received(), counts["training"]["waits"]

    assert on_device(log_twenty) == (list(range(20)), 0)
