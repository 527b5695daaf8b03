"""No thread holds a lock during a request to the run's store: on a slow link, it would block other threads."""

import threading
import time
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from helpers import gossip_failures, threaded_ranks
from helpers.threaded_ranks import Rank, run_ranks
from torch import nn
from torch.distributed import HashStore

from lightning_gossip.batches import queue_client
from lightning_gossip.coordination import heartbeat, poller, step_requests
from lightning_gossip.coordination.elastic import member_log
from lightning_gossip.exchange.asynchronous import peers
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport import listener

pytestmark = pytest.mark.faults


class Held(threading.local):
    """The number of watched locks that the current thread holds."""

    count = 0


held = Held()


class Watched(threading.Condition):
    """A lock that counts how many watched locks the current thread holds."""

    def __enter__(self) -> bool:
        entered = super().__enter__()
        held.count += 1
        return entered

    def __exit__(self, *error: Any) -> None:
        held.count -= 1
        super().__exit__(*error)

    def wait(self, timeout: float | None = None) -> bool:
        held.count -= 1
        try:
            return super().wait(timeout)
        finally:
            held.count += 1


requests_with_a_lock: list[str] = []


def recording(operation: str) -> Any:
    def request(self: HashStore, *args: Any) -> Any:
        if held.count:
            requests_with_a_lock.append(f"{operation}{args}")
        return getattr(HashStore, operation)(self, *args)

    return request


class RecordingStore(HashStore):
    """A store that records requests from threads that hold a lock."""

    add, check, compare_set = recording("add"), recording("check"), recording("compare_set")
    delete_key, get, set = recording("delete_key"), recording("get"), recording("set")


@pytest.fixture(autouse=True)
def _watch(monkeypatch: pytest.MonkeyPatch) -> None:
    requests_with_a_lock.clear()
    for module in (step_requests, queue_client, listener, member_log, peers, heartbeat, poller):
        watching = {**vars(threading), "Lock": Watched, "RLock": Watched, "Condition": Watched}
        monkeypatch.setattr(module, "threading", SimpleNamespace(**watching))
    for helper in (threaded_ranks, gossip_failures):
        monkeypatch.setattr(helper, "HashStore", RecordingStore)


def test_members_hold_no_lock_during_store_requests() -> None:
    run = gossip_failures.Run(
        3, {1: (5, "posted")}, ElasticMixing(0.5), lambda: Schedule("uniform"), steps=12, barriers=(8,)
    )
    gossip_failures.check(run, run.go())
    assert requests_with_a_lock == []


def test_asynchronous_ranks_hold_no_lock_during_store_requests() -> None:
    def body(rank: Rank) -> int:
        parameter = nn.Parameter(torch.full((4,), float(rank.rank)))
        exchange = rank.asynchronous(Schedule("uniform"), ElasticMixing(0.5), {"theta": parameter})
        for _ in range(50):
            exchange.begin_step()
            exchange.end_step()
            time.sleep(0.001)
        exchange.pause()
        rank.coordinator.barrier("the end")
        exchange.close()
        return exchange.stats.exchanges

    assert max(run_ranks(3, body)) > 0
    assert requests_with_a_lock == []
