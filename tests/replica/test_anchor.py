"""Snapshots of 4 bits, measured from values that all replicas have in common."""

import copy
import io
from typing import Any

import pytest
import torch
from helpers.threaded_ranks import Rank, run_ranks
from torch import Tensor, nn

from lightning_gossip.replica.snapshots import anchor
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.topologies import Schedule

SIZE = 2000


def exchange_of(rank: Rank, parameter: Tensor, asynchronous: bool = False, **kwargs: Any) -> Any:
    make = rank.asynchronous if asynchronous else rank.exchange
    return make(Schedule("matching", seed=1), ElasticMixing(0.5), {"theta": parameter}, wire_dtype=torch.int4, **kwargs)


def step(exchange: Any, parameter: Tensor, change: Tensor | float = 0.0) -> None:
    exchange.begin_step()
    with torch.no_grad():
        parameter += change
    exchange.end_step()


def noise(rank: int) -> Tensor:
    return 1e-3 * torch.randn(SIZE, generator=torch.Generator().manual_seed(rank))


def gap(first: Tensor, second: Tensor) -> float:
    return float((first - second).abs().max())


def renewed(exchange: Any, parameter: Tensor, value: Tensor) -> None:
    """Do what a validation does: put the consensus model into the module for a while."""
    replica = parameter.detach().clone()
    with torch.no_grad():
        parameter.copy_(value)
    exchange.consensus(nn.Module())._on_loaded()
    with torch.no_grad():
        parameter.copy_(replica)


def test_replicas_far_from_zero_come_as_close_as_their_distance_allows() -> None:
    """The step of a block is a seventh of the distance to the anchor, not of the parameters themselves."""

    def body(rank: Rank) -> tuple[Tensor, int]:
        parameter = nn.Parameter(torch.full((SIZE,), 100.0))
        exchange = exchange_of(rank, parameter)
        step(exchange, parameter, noise(rank.rank))
        step(exchange, parameter)
        return parameter.detach(), exchange.stats.bytes_sent

    (first, sent), (second, _) = run_ranks(2, body)
    assert gap(first, second) < 4e-3 / 7 + 2e-5, "100 has steps of 8e-6 in float32"
    assert sent / 2 <= SIZE * 4.3 / 8 + 1100, "4.25 bits a parameter, in whole groups of 2,048 parameters"


def test_the_consensus_model_becomes_the_anchor() -> None:
    def body(rank: Rank) -> list[Tensor]:
        parameter = nn.Parameter(torch.zeros(SIZE))
        exchange = exchange_of(rank, parameter)
        ends = []
        for renew in (False, True):
            step(exchange, parameter, 100.0 + noise(rank.rank))  # the replicas move together
            if renew:
                renewed(exchange, parameter, torch.full((SIZE,), 200.0))
            step(exchange, parameter)
            ends.append(parameter.detach().clone())
        return ends

    (first, second), (other_first, other_second) = run_ranks(2, body)
    assert gap(first, other_first) > 1e-3
    assert 0 < gap(second, other_second) < 1e-3


def test_an_exchange_in_flight_keeps_its_anchor_also_in_a_checkpoint() -> None:
    def body(rank: Rank) -> bool:
        def replica() -> tuple[Any, Tensor]:
            parameter = nn.Parameter(torch.zeros(SIZE))
            schedule = Schedule("matching", period=4, seed=1)
            rules = {"wire_dtype": torch.int4, "delay": 3}
            return rank.exchange(schedule, ElasticMixing(0.5), {"theta": parameter}, **rules), parameter

        exchange, parameter = replica()
        for _ in range(4):
            step(exchange, parameter, 1.0 + noise(rank.rank))
        exchange.pause()
        renewed(exchange, parameter, torch.full((SIZE,), 4.0))
        torch.save((exchange.state_dict(), parameter.detach()), file := io.BytesIO())
        for _ in range(8):
            step(exchange, parameter, 1.0)
        exchange.finish()
        file.seek(0)
        rank.links.reset(1)
        resumed, other = replica()
        state, theta = torch.load(file, weights_only=True)
        with torch.no_grad():
            other.copy_(theta)
        resumed.load_state_dict(state)
        assert resumed.in_flight
        for _ in range(8):
            step(resumed, other, 1.0)
        resumed.finish()
        return torch.equal(parameter, other)

    assert run_ranks(2, body) == [True, True]


@pytest.mark.parametrize("asynchronous", [False, True])
def test_a_checkpoint_without_an_anchor_continues_with_8_bits_until_the_next_consensus(asynchronous: bool) -> None:
    def body(rank: Rank) -> list[int]:
        parameter = nn.Parameter(noise(rank.rank))
        exchange = exchange_of(rank, parameter, asynchronous)
        state = exchange.state_dict()
        del state["anchor"]  # as of a training with another `wire_dtype`
        exchange.load_state_dict(copy.deepcopy(state))
        sizes = []
        for renew in (False, True):
            exchange.pause()
            if renew:
                renewed(exchange, parameter, torch.zeros(SIZE))
            rank.coordinator.barrier("the consensus")
            exchange.begin_step()
            sizes.append(exchange._current.layout.nbytes if asynchronous else exchange._in_flight.layout.nbytes)
            exchange.end_step()
        exchange.finish()
        rank.coordinator.barrier("the end")
        exchange.close()
        return sizes

    [[wide, narrow], _] = run_ranks(2, body)
    assert wide > 1.9 * narrow


@pytest.mark.parametrize("asynchronous", [False, True])
def test_many_rounds_without_a_consensus_model_are_a_warning(
    asynchronous: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(anchor, "OLD", 5)

    def body(rank: Rank) -> None:
        parameter = nn.Parameter(torch.zeros(SIZE))
        exchange = exchange_of(rank, parameter, asynchronous)
        for rounds in (4, 4, 7):
            for _ in range(rounds):
                step(exchange, parameter)
            exchange.pause()
            rank.coordinator.barrier("the consensus")
            assert ("without a consensus model" in caplog.text) == (rounds == 7)
            renewed(exchange, parameter, torch.zeros(SIZE))
            rank.coordinator.barrier("the next steps")
        exchange.finish()
        rank.coordinator.barrier("the end")
        exchange.close()

    run_ranks(2, body)
    assert caplog.text.count("without a consensus model") == 1


def test_a_consensus_that_is_not_finite_is_no_anchor() -> None:
    def body(rank: Rank) -> Tensor:
        parameter = nn.Parameter(torch.zeros(SIZE))
        exchange = exchange_of(rank, parameter)
        step(exchange, parameter, noise(rank.rank))
        renewed(exchange, parameter, torch.full((SIZE,), float("nan")))
        step(exchange, parameter)
        return parameter.detach()

    first, second = run_ranks(2, body)
    assert gap(first, second) < 1e-3


def test_a_replica_that_is_not_finite_takes_its_partners_values() -> None:
    def body(rank: Rank) -> Tensor:
        parameter = nn.Parameter(torch.full((SIZE,), 100.0))
        exchange = exchange_of(rank, parameter, nonfinite="heal")
        step(exchange, parameter, float("nan") if rank.rank else 1.0)
        step(exchange, parameter)
        return parameter.detach()

    first, second = run_ranks(2, body)
    assert torch.equal(first, torch.full((SIZE,), 101.0))
    assert gap(first, second) < 1e-4


def test_replicas_that_start_from_different_values_are_refused() -> None:
    def body(rank: Rank) -> None:
        parameter = nn.Parameter(noise(rank.rank))
        step(exchange_of(rank, parameter), parameter)

    errors = run_ranks(2, body, expect_errors=True)
    assert any("sent other tensors" in f"{error} {error.__cause__}" for error in errors), errors
