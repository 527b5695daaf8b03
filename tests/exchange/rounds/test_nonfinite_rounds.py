"""NaN in one replica under LocalSGD and DiLoCo enters no mean: the replica is reset, or the run ends.

A reset replica starts again from the global parameters.
"""

import io
from typing import Any

import pytest
import torch
from helpers.threaded_ranks import Rank, run_ranks
from torch import Tensor, nn

from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.exchange.stats import NotFinite
from lightning_gossip.rules.mixing import CHUNK
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.transport.all_reduce import AllReduce

pytestmark = pytest.mark.faults

STEPS = 30


def model() -> dict[str, nn.Parameter]:
    return {
        "a.single": nn.Parameter(torch.linspace(-1, 1, CHUNK + 5)),
        "b.double": nn.Parameter(torch.linspace(-1, 1, 70, dtype=torch.float64)),
    }


def rounds_of(rank: Rank, mine: dict[str, nn.Parameter], **kwargs: Any) -> Rounds:
    reducer = AllReduce(rank.links, rank.coordinator)
    rounds = Rounds(rank.rank, rank.world_size, 4, OuterStep(0.7, 0.9), reducer, lambda: mine, **kwargs)
    rank.clock = lambda: rounds.step
    return rounds


def steps(rank: Rank, rounds: Rounds, mine: dict[str, nn.Parameter], count: int) -> None:
    for _ in range(count):
        rounds.begin_step()
        with torch.no_grad():
            for parameter in mine.values():
                parameter.add_(0.01 * (rank.rank - parameter))
        rounds.end_step()


def outer_state(rounds: Rounds) -> dict[str, Tensor]:
    rounds.pause()
    state = rounds._state.state_dict()
    return state["starts"] | {f"momentum of {name}": value for name, value in state["velocities"].items()}


@pytest.mark.slow
@pytest.mark.cases("nan-b.double-3-1-full precision", "nan-b.double-3-2-4 bits", "inf-a.single-0-1-16 bits")
@pytest.mark.parametrize("wire_dtype", [None, torch.float16, torch.int4], ids=["full precision", "16 bits", "4 bits"])
@pytest.mark.parametrize("fragments", [1, 2])
@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize("name", ["a.single", "b.double"])
@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_a_nonfinite_replica_is_reset_and_all_ranks_discard_the_round(
    value: float, name: str, delay: int, fragments: int, wire_dtype: Any
) -> None:
    """The rest of the replica becomes non-finite one step later, as in training: a single recovery handles both."""

    def body(rank: Rank) -> Any:
        mine = model()
        rounds = rounds_of(rank, mine, delay=delay, fragments=fragments, wire_dtype=wire_dtype, nonfinite="heal")
        recoveries: list[int] = []
        rounds.on_heal = lambda: recoveries.append(rounds.step)
        steps(rank, rounds, mine, 8)
        if rank.rank == 2:
            with torch.no_grad():
                mine[name][-1] = value
            steps(rank, rounds, mine, 1)
            with torch.no_grad():
                for parameter in mine.values():
                    parameter.fill_(float("nan"))
        else:
            steps(rank, rounds, mine, 1)
        steps(rank, rounds, mine, STEPS - 9)
        rounds.finish()
        for parameter in mine.values():
            assert torch.isfinite(parameter).all()
            assert parameter.abs().max() < 10
        assert len(recoveries) == rounds.stats.healed
        return rounds.stats.healed, rounds.stats.exchanges, outer_state(rounds)

    results = run_ranks(4, body)
    assert [healed for healed, _, _ in results] == [0, 0, 1, 0]
    assert len({exchanges for _, exchanges, _ in results}) == 1
    assert results[0][1] >= 6 - 1
    for _, _, common in results:
        assert all(torch.equal(value, results[0][2][name]) for name, value in common.items())
        assert all(torch.isfinite(value).all() for value in common.values())


def test_by_default_a_nonfinite_replica_ends_the_run_with_an_error() -> None:
    def body(rank: Rank) -> None:
        mine = model()
        rounds = rounds_of(rank, mine)
        steps(rank, rounds, mine, 6)
        if rank.rank == 1:
            with torch.no_grad():
                mine["b.double"][3] = float("nan")
        steps(rank, rounds, mine, 4000)

    errors = run_ranks(3, body, expect_errors=True)
    assert isinstance(errors[1], NotFinite)
    assert str(errors[1]).startswith("the replica of rank 1 is not finite at step 8 (found by rank 1). Lower the")
    for rank in (0, 2):
        assert "rank 1 stopped at step 8: NotFinite: the replica of rank 1 is not finite" in str(errors[rank])


def test_a_nonfinite_round_in_flight_is_discarded_after_a_resume() -> None:
    def body(rank: Rank) -> tuple[int, dict[str, Tensor]]:
        mine = model()
        rounds = rounds_of(rank, mine, delay=3, nonfinite="heal")
        steps(rank, rounds, mine, 7)
        if rank.rank == 1:
            with torch.no_grad():
                mine["a.single"][0] = float("nan")
        steps(rank, rounds, mine, 2)
        torch.save(rounds.state_dict(), file := io.BytesIO())
        file.seek(0)
        rank.links.reset(1)
        resumed = rounds_of(rank, mine, delay=3, nonfinite="heal")
        resumed.load_state_dict(torch.load(file, weights_only=True))
        assert resumed.in_flight
        steps(rank, resumed, mine, 12)
        assert all(torch.isfinite(parameter).all() for parameter in mine.values())
        return resumed.stats.healed, outer_state(resumed)

    results = run_ranks(3, body)
    assert [healed for healed, _ in results] == [0, 1, 0]
    for _, common in results:
        assert all(torch.equal(value, results[0][1][name]) for name, value in common.items())


def test_large_finite_pseudo_gradients_are_finite() -> None:
    def body(rank: Rank) -> float:
        mine = {"p": nn.Parameter(torch.zeros(100))}
        rounds = Rounds(
            rank.rank, 2, 1, OuterStep(), AllReduce(rank.links, rank.coordinator), lambda: mine, nonfinite="error"
        )
        rounds.begin_step()
        with torch.no_grad():
            mine["p"].fill_(1e37)
        rounds.end_step()
        rounds.begin_step()
        rounds.end_step()
        return mine["p"][0].item()

    assert run_ranks(2, body) == [pytest.approx(1e37)] * 2, "only the sum over all elements overflows, not the values"
