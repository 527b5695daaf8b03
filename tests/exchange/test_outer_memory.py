"""Check the memory of an outer step, in copies of the exchanged parameters."""

import gc
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
import torch
from helpers.threaded_ranks import Rank, run_ranks
from torch import nn

from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.replica.snapshots import chunks
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.all_reduce import AllReduce

ELEMENTS = 3_000_000
COPY = 4 * ELEMENTS  # bytes


def live_bytes() -> int:
    """Return the bytes of all existing tensors of this process; count views of the same memory once."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(60)  # no thread switch: `gc` must not return a tuple that another thread is still building
    time.sleep(0.02)  # let threads that wait with the old interval run first
    tensors = [x for x in gc.get_objects() if isinstance(x, torch.Tensor)]
    sys.setswitchinterval(interval)
    storages = {x.untyped_storage().data_ptr(): x.untyped_storage().nbytes() for x in tensors}
    for room in chunks._idle:  # a few chunks, which the process keeps for each thread that has needed them at once
        storages.pop(room.untyped_storage().data_ptr(), None)
    return sum(storages.values())


def copies_of(make: Callable[[Rank, dict[str, nn.Parameter]], Any]) -> float:
    """Return the peak number of extra copies of the parameters per rank, over three rounds of two ranks."""
    barrier = threading.Barrier(2)
    seen: list[float] = []

    def body(rank: Rank) -> None:
        parameters = {"a": nn.Parameter(torch.zeros(ELEMENTS - 1000)), "b": nn.Parameter(torch.zeros(1000))}
        barrier.wait()
        if rank.rank == 0:
            gc.collect()
            seen.append(live_bytes())
        barrier.wait()
        exchange = make(rank, parameters)
        for _ in range(6):
            exchange.begin_step()
            if isinstance(exchange, Rounds):
                exchange.pause()  # its helper thread has chunks while it computes
            barrier.wait()
            if rank.rank == 0:
                seen.append(live_bytes())
            barrier.wait()
            exchange.end_step()
        exchange.close()

    run_ranks(2, body)
    return (max(seen[1:]) - seen[0]) / 2 / COPY


def gossip(outer: OuterStep | None, wire_dtype: torch.dtype | None) -> float:
    return copies_of(
        lambda rank, parameters: rank.exchange(
            Schedule(period=2), ElasticMixing(0.5), parameters, delay=1, outer=outer, wire_dtype=wire_dtype
        )
    )


def all_reduced(outer: OuterStep, wire_dtype: torch.dtype | None) -> float:
    return copies_of(
        lambda rank, parameters: Rounds(
            rank.rank,
            2,
            2,
            outer,
            AllReduce(rank.links, rank.coordinator),
            lambda: parameters,
            delay=1,
            wire_dtype=wire_dtype,
        )
    )


def test_the_buffers_of_rounds_exist_from_the_first_step() -> None:
    """So that their first write is made beside the training."""

    def body(rank: Rank) -> None:
        parameters = {"a": nn.Parameter(torch.zeros(1000))}
        rounds = Rounds(rank.rank, 2, 5, OuterStep(), AllReduce(rank.links, rank.coordinator), lambda: parameters)
        rounds.begin_step()
        assert rounds.lend(4000) is not None
        rounds.close()

    run_ranks(2, body)


@pytest.mark.parametrize(
    ("lr", "wire_dtype", "copies"), [(1, None, 2), (1, torch.bfloat16, 1), (0.7, None, 3), (0.7, torch.bfloat16, 2)]
)
def test_the_further_copies_of_gossip_with_an_outer_step(lr, wire_dtype, copies) -> None:
    """An `outer_lr` other than 1 needs one for the pending move, and snapshots of 16 bits save one."""
    plain = gossip(None, None)
    assert plain > 0.9, "at least the snapshot is counted"
    assert gossip(OuterStep(lr, 0.9), wire_dtype) < plain + copies + 0.1


@pytest.mark.parametrize("wire_dtype", [None, torch.bfloat16])
def test_diloco_keeps_two_copies_and_local_sgd_one(
    wire_dtype: torch.dtype | None,
) -> None:
    """The sent and the received data take two more copies."""
    assert 3.9 < all_reduced(OuterStep(0.7, 0.9), wire_dtype) < 4.1
    assert 2.9 < all_reduced(OuterStep(1.0, 0.0), wire_dtype) < 3.1
