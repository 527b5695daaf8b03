"""Snapshots of parameters that their stream has not written yet: two ranks as threads, each with its own stream.

Before each exchange the stream gets a tenth of a second of work, and then the update. The host runs ahead of both, so
code that reads the parameters' memory without waiting would send the old values. The stream also has pending writes to
memory that is already free: code that uses this memory for received data on another stream would find it overwritten.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from helpers.on_device import REAL, busy, device, on_device
from helpers.waiting import TIMEOUT
from torch import Tensor
from torch.distributed import HashStore

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.all_reduce import AllReduce
from lightning_gossip.transport.link_pool import Links
from lightning_gossip.transport.pairwise.link_transport import LinkTransport

pytestmark = [pytest.mark.device, pytest.mark.long]

_STEPS = 5
_BUSY_SECONDS = 0.1
_SHARED_MEMORY, _LINKS, _ALL_REDUCE = "shared memory", "links", "LocalSGD's all-reduce"


SIZES = {"one large tensor": [2**26 if REAL else 2**14], "many small tensors": [1000] * (400 if REAL else 20)}


@pytest.mark.parametrize("how", [_SHARED_MEMORY, _LINKS, _ALL_REDUCE])
@pytest.mark.parametrize("side", [False, True], ids=["default stream", "side stream"])
@pytest.mark.parametrize("sizes", SIZES)
def test_a_snapshot_has_what_its_busy_stream_will_have_written(sizes: str, side: bool, how: str) -> None:
    def both() -> list[tuple[float, bool]]:
        store = HashStore()
        with ThreadPoolExecutor(2) as threads:
            return list(threads.map(lambda rank: _rank(rank, store, device(), SIZES[sizes], side, how), (0, 1)))

    for error, ran_ahead in on_device(both, piece=None):
        assert error == 0
        assert ran_ahead or how == _ALL_REDUCE, "gossip has waited for the stream to start an exchange"


def _rank(
    rank: int, store: HashStore, device: torch.device, sizes: list[int], side: bool, how: str
) -> tuple[float, bool]:
    """Return the largest error of a replica, and whether it has begun an exchange while its stream was busy."""
    coordinator = Coordinator(lambda: store, rank, 2, TIMEOUT)
    links = Links(store, f"rank{rank}", TIMEOUT)
    start = _starts(how)[rank]
    parameters = {
        f"p{n}": torch.full((size,), start, device=device, requires_grad=True) for n, size in enumerate(sizes)
    }
    exchange: PairwiseExchange | Rounds
    if how == _ALL_REDUCE:
        exchange = Rounds(rank, 2, 1, OuterStep(), AllReduce(links, coordinator), lambda: parameters)
    else:
        transport = LinkTransport(links, coordinator, how == _SHARED_MEMORY, device)
        exchange = PairwiseExchange(rank, 2, Schedule("matching"), ElasticMixing(0.5), lambda: parameters, transport)
    streams: Any = torch.get_device_module(device)
    streams.synchronize()  # the parameters were made on another stream
    ran_ahead = False
    try:
        with streams.stream(streams.Stream()) if side else nullcontext():
            if how == _ALL_REDUCE:  # a round with a zero pseudo-gradient: it starts from the current parameters
                exchange.begin_step()
                exchange.end_step()
            for step in range(_STEPS):
                busy(2 if step == 1 else 0)  # the first step has opened links, and no partner holds a buffer yet
                _leave_writes_behind(device, parameters)
                _add(parameters, rank + 1)  # part of θ(t): the snapshot must contain it
                written = streams.current_stream().record_event()
                exchange.begin_step()
                ran_ahead |= not written.query()
                _leave_writes_behind(device, parameters)
                _add(parameters, 2 * rank + 1)  # u(t): the snapshot must not contain it
                exchange.end_step()
        streams.synchronize()
        expected = _replay(_starts(how))[rank]
        return max(float((p.detach() - expected).abs().max()) for p in parameters.values()), ran_ahead
    finally:
        exchange.close()
        coordinator.close(grace=2)


def _starts(how: str) -> list[float]:
    """Return the initial value of all elements of the two replicas; with LocalSGD both are equal."""
    return [0.0, 0.0] if how == _ALL_REDUCE else [0.0, 1.0]


def _replay(values: list[float]) -> list[float]:
    """Return the final value of all elements of the two replicas: halves of small integers, exact in float32."""
    for _ in range(_STEPS):
        snapshots = [value + rank + 1 for rank, value in enumerate(values)]
        mean = sum(snapshots) / 2
        values = [mean + 2 * rank + 1 for rank in (0, 1)]
    return values


@torch.no_grad()
def _add(parameters: dict[str, Tensor], value: float) -> None:
    for p in parameters.values():
        p += value  # one kernel each


def _leave_writes_behind(device: torch.device, parameters: dict[str, Tensor]) -> None:
    """Free memory that the stream has still to write; no other stream may use this memory before that."""
    left = [torch.empty(sum(p.numel() for p in parameters.values()), device=device) for _ in range(3)]
    busy(_BUSY_SECONDS)
    for tensor in left:
        tensor.fill_(float("nan"))
