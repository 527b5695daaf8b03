"""Calls of the CUDA runtime, against a model of it: errors and the selected GPU belong to a thread."""

import gc
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from helpers.threaded_ranks import Rank, Script, run_ranks

from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport import pinned_memory
from lightning_gossip.transport.pairwise.link_transport import LinkTransport
from lightning_gossip.transport.pairwise.shared_memory import LocalBuffer

OWN = torch.device("cuda", 1)

needs_shared_memory = pytest.mark.linux


class Runtime:
    """A node with several GPUs.

    A thread starts with the first GPU. Each call opens a context on the thread's GPU. An error of a call remains until
    the thread's next kernel. Only ``limit`` chunks of memory can be pinned.
    """

    def __init__(self) -> None:
        self.contexts: set[int] = set()
        self.registered: list[int] = []
        self.limit = 9
        self._of_thread = threading.local()

    def cudart(self) -> Runtime:
        return self

    @contextmanager
    def device(self, device: torch.device) -> Iterator[None]:
        before = getattr(self._of_thread, "gpu", 0)
        self._of_thread.gpu = device.index
        yield
        self._of_thread.gpu = before

    def call(self, *_: Any) -> None:
        self.contexts.add(getattr(self._of_thread, "gpu", 0))

    def launch_kernel(self) -> None:
        error, self._of_thread.error = getattr(self._of_thread, "error", 0), 0
        assert error == 0, "torch would raise this error"

    def cudaHostRegister(self, address: int, nbytes: int, flags: int) -> int:
        self.call()
        if len(self.registered) == self.limit:
            self._of_thread.error = 2
            return 2
        self.registered.append(address)
        return 0

    def cudaHostUnregister(self, address: int) -> int:
        self.call()
        self.registered.remove(address)
        return 0


@pytest.fixture
def runtime(monkeypatch: pytest.MonkeyPatch) -> Iterator[Runtime]:
    made = Runtime()
    monkeypatch.setattr(torch.cuda, "cudart", made.cudart)
    monkeypatch.setattr(torch.cuda, "device", made.device)
    monkeypatch.setattr(torch.cuda, "synchronize", made.call)
    pinned_memory._warn.cache_clear()
    yield made
    gc.collect()
    assert not made.registered, "memory is still pinned"


@needs_shared_memory
def test_page_locking_opens_a_context_on_the_ranks_own_gpu_only(runtime: Runtime) -> None:
    buffer = LocalBuffer(100, readers=2, gpu=OWN)
    assert not runtime.registered
    for nbytes in (10, 100, 50):
        buffer.payload(0, nbytes)
    assert len(runtime.registered) == 1
    del buffer
    gc.collect()
    assert runtime.contexts == {OWN.index}


@needs_shared_memory
def test_a_refused_page_lock_does_not_fail_the_next_kernel(runtime: Runtime, caplog) -> None:
    runtime.limit = 0
    for slot in range(2):
        LocalBuffer(100, readers=2, gpu=OWN).payload(slot, 100)
    assert caplog.text.count("Cannot pin host memory (error 2)") == 1
    runtime.launch_kernel()


@needs_shared_memory
@pytest.mark.parametrize("limit", [0, 2, 3], ids=["own memory", "the partners' memory", "one partner's memory"])
def test_ranks_exchange_if_page_locking_is_refused(runtime: Runtime, limit: int) -> None:
    runtime.limit = limit

    def body(me: Rank) -> list[float]:
        weight = torch.full((2,), float(me.rank), requires_grad=True)
        transport = LinkTransport(me.links, me.coordinator, gpu=OWN)
        schedule = Schedule(Script({1: (0, 1), 2: (0, 1)}))
        exchange = PairwiseExchange(me.rank, 2, schedule, ElasticMixing(0.25), lambda: {"weight": weight}, transport)
        for _ in range(2):
            exchange.begin_step()
            exchange.end_step()
        runtime.launch_kernel()
        exchange.close()
        return weight.tolist()

    assert run_ranks(2, body) == [[0.375] * 2, [0.625] * 2]
    assert runtime.contexts == {OWN.index}
