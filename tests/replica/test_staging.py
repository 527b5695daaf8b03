"""Transports wait for copies in the background of training, which a thread imitates here. For CUDA: `tests/gpu`."""

import threading
import time
from typing import Any

import pytest
import torch
from helpers.threaded_ranks import Rank, Script, run_ranks
from helpers.waiting import LIMIT
from torch import Tensor

from lightning_gossip.exchange.gossip import pairwise
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.interface import Staged
from lightning_gossip.transport.pairwise import shared_memory
from lightning_gossip.transport.pairwise.link_transport import LinkTransport

HOST = torch.device("cpu")


class SlowCopy(Staged):
    """A slow copy to the host, which can wait for ``gate``, and which writes the buffer only at its end."""

    def __init__(self, snapshot: Tensor, buffer: Tensor, gate: threading.Event | None = None) -> None:
        self.copy_threads: list[str] = []
        self._copied = threading.Event()

        def copy() -> None:
            if gate is None:
                time.sleep(0.05)
            else:
                gate.wait(LIMIT)
            buffer.copy_(snapshot)
            self._copied.set()

        threading.Thread(target=copy, daemon=True).start()

    def ready(self, end: int | None = None) -> None:
        assert self._copied.wait(LIMIT)

    def on_received(self, number: int, payload: Tensor) -> Tensor:
        self.copy_threads.append(threading.current_thread().name)
        return payload.clone()

    def differences(self, count: int) -> None:
        return None

    def has_checked(self, count: int) -> bool:
        return False


@pytest.mark.parametrize("same_host", [False, pytest.param(True, marks=pytest.mark.linux)])
@pytest.mark.parametrize("delay", [0, 1])
def test_a_buffer_is_sent_only_after_the_snapshot_is_copied_to_it(
    monkeypatch: pytest.MonkeyPatch, delay: int, same_host: bool
) -> None:
    copies: list[SlowCopy] = []
    monkeypatch.setattr(shared_memory, "lock", lambda *_: lambda: None)

    def snapshot(
        self: PairwiseExchange, layout: Any, tensors: Any, device: Any, buffer: Tensor, _: int
    ) -> tuple[Tensor, Staged]:
        own = pairwise.FlatBuffer.empty(layout, HOST)
        own.pack(tensors)
        buffer.zero_()
        copies.append(SlowCopy(own.storage.clone(), buffer))
        return own.storage, copies[-1]

    monkeypatch.setattr(PairwiseExchange, "_snapshot", snapshot)

    def body(me: Rank) -> Tensor:
        weight = torch.full((1000,), float(me.rank + 1), requires_grad=True)
        schedule = Schedule(Script({2: (0, 1), 4: (0, 1)}), period=2)
        transport = LinkTransport(me.links, me.coordinator, shared_memory=same_host, gpu=HOST if same_host else None)
        rule = ElasticMixing(0.5)
        exchange = PairwiseExchange(me.rank, 2, schedule, rule, lambda: {"weight": weight}, transport, delay=delay)
        for _ in range(4 + delay):
            exchange.begin_step()
            with torch.no_grad():
                weight += me.rank + 1
            exchange.end_step()
        me.coordinator.barrier("the end")
        exchange.close()
        return weight.detach().clone()

    one, other = run_ranks(2, body)
    replay = torch.tensor([[1.0], [2.0]])
    for step in range(1, 5 + delay):
        if step in (2, 4):
            difference = replay - replay.flip(0)
        replay = replay + torch.tensor([[1.0], [2.0]])
        if step - delay in (2, 4):
            replay = replay - 0.5 * difference
    torch.testing.assert_close(torch.stack([one[:1], other[:1]]), replay)
    assert len(copies) == 4
    copy_threads = [name for copy in copies for name in copy.copy_threads]
    assert len(copy_threads) == 4
    background = "staging" if same_host else "link-"
    # when two ranks first connect to each other's shared memory, the training thread copies the snapshots
    assert sum(name.startswith(background) for name in copy_threads) == (2 if same_host else 4)


def test_replicas_on_the_host_are_not_staged() -> None:
    def body(me: Rank) -> bool:
        weight = torch.full((2,), float(me.rank), requires_grad=True)
        exchange = me.exchange(Schedule(Script({1: (0, 1)})), ElasticMixing(0.5), {"weight": weight})
        exchange.begin_step()
        exchange.end_step()
        assert weight.tolist() == [0.5, 0.5]
        return exchange._staging._last is None

    assert run_ranks(2, body) == [True, True]
