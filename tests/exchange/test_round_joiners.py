"""Ranks that rejoin under LocalSGD and DiLoCo get the global parameters, whichever ranks are killed
(membership/elastic/admission.py).
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from joiners import let_all_come_soon
from round_joiners import OF_A_DONOR, OF_A_JOINER, Returns, check
from round_survivors import OF_AN_ALL_REDUCE

from lightning_gossip.membership.elastic import votes
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.transport import all_reduce, reduce_scatter

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SEEDS = 10
"""Number of random runs; eighty times as many with ``--long``."""

WAYS = [(1, 0, 1), (4, 0, 1), (4, 3, 1), (4, 3, 4), (3, 1, 2)]
"""Period, delay and fragments."""


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    let_all_come_soon(monkeypatch, votes, all_reduce, reduce_scatter)


def of_four(dooms: dict[int, tuple[int, str]], returns: dict[int, list[Any]], **options: Any) -> Returns:
    kept: dict[str, Any] = {"steps": 240, "barriers": (90, 180), "longest": 2.0}
    return Returns(4, dooms, returns=returns, **kept | options)


def joined(run: Returns) -> list[tuple[int, int]]:
    """Return the rank and incarnation of the joined processes that reached the end."""
    return sorted((s.rank, s.incarnation) for s in run.stays if s.donor is not None and s.ended)


@pytest.mark.long
@pytest.mark.one_in(6)
@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize(("period", "delay", "fragments"), WAYS)
def test_a_rejoining_rank_gets_the_global_parameters(period: int, delay: int, fragments: int, rank: int) -> None:
    run = of_four({rank: (8, "before gather")}, {rank: [None]}, period=period, delay=delay, fragments=fragments)
    run.go()
    check(run)
    assert joined(run) == [(rank, 1)]
    [stay] = [s for s in run.stays if s.donor is not None]
    assert stay.donor == (1 if rank == 0 else 0, 0)
    late = [members for (step, _), members in stay.life.applied.items() if step > 200]
    assert late
    assert set(late) == {(0, 1, 2, 3)}, "rounds include all four ranks again"


@pytest.mark.long
def test_no_round_is_discarded_while_a_joining_rank_loads_slowly() -> None:
    run = of_four({2: (8, "before gather")}, {2: [None]}, loading=0.3)
    run.go()
    check(run)
    [stay] = [s for s in run.stays if s.donor is not None]
    others = [s for s in run.stays if s.incarnation == 0 and s.ended]
    for other in others:
        after = [step for step, _ in other.life.applied if step > stay.began_after]
        assert after == list(range(stay.began_after // 4 * 4 + 4, 241, 4))
        assert other.life.applied[after[0], 0] == (0, 1, 2, 3)


@pytest.mark.long
@pytest.mark.one_in(8)
@pytest.mark.parametrize(("period", "delay", "fragments"), [(4, 0, 1), (4, 3, 4)])
@pytest.mark.parametrize("point", OF_A_DONOR)
def test_the_donor_dies_while_it_donates_and_another_serves(
    point: str, period: int, delay: int, fragments: int
) -> None:
    run = of_four(
        {2: (8, "before gather"), 0: (1, point)},
        {2: [None]},
        period=period,
        delay=delay,
        fragments=fragments,
    )
    run.go()
    check(run)
    [(rank, _)] = joined(run)
    assert rank == 2
    assert [s.donor for s in run.stays if s.rank == 2 and s.ended] == [(1, 0)]


@pytest.mark.long
@pytest.mark.one_in(8)
@pytest.mark.parametrize(("period", "delay", "fragments"), [(4, 0, 1), (4, 3, 4)])
@pytest.mark.parametrize("point", OF_A_JOINER)
def test_a_killed_joining_rank_is_replaced_by_the_next_process(
    point: str, period: int, delay: int, fragments: int
) -> None:
    run = of_four({2: (8, "before gather")}, {2: [(1, point), None]}, period=period, delay=delay, fragments=fragments)
    run.go()
    check(run)
    assert [rank for rank, _ in joined(run)] == [2]
    assert len([s for s in run.stays if s.rank == 2]) == 3


@pytest.mark.long
@pytest.mark.one_in(12)
@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize("point", OF_AN_ALL_REDUCE)
def test_a_joined_rank_killed_in_its_first_rounds_is_replaced(point: str, delay: int) -> None:
    run = of_four({2: (8, "after its vote")}, {2: [(1, point), None]}, delay=delay, fragments=2)
    run.go()
    check(run)
    assert [rank for rank, _ in joined(run)] == [2]


@pytest.mark.long
@pytest.mark.one_in(3)
@pytest.mark.parametrize(
    "points", [("after admitting", "admitted"), ("after its message", "asked"), ("while serving", "loaded")]
)
def test_donor_and_joining_rank_are_killed_at_once_and_both_rejoin(points: tuple[str, str]) -> None:
    run = of_four({2: (8, "before gather"), 0: (1, points[0])}, {2: [(1, points[1]), None], 0: [None]}, delay=2)
    run.go()
    check(run)
    assert [rank for rank, _ in joined(run)] == [0, 2]


@pytest.mark.long
def test_two_ranks_join_at_once() -> None:
    run = of_four({1: (8, "before gather"), 3: (8, "before gather")}, {1: [None], 3: [None]}, delay=3)
    run.go()
    check(run)
    assert [rank for rank, _ in joined(run)] == [1, 3]


@pytest.mark.long
def test_all_ranks_but_one_are_killed_and_rejoin() -> None:
    run = of_four({k: (8 + 4 * k, "before gather") for k in range(3)}, {k: [None] for k in range(3)}, delay=3)
    run.go()
    check(run)
    assert [rank for rank, _ in joined(run)] == [0, 1, 2]


@pytest.mark.long
def test_a_rank_is_admitted_between_frequent_barriers() -> None:
    """If a donor cannot serve at the agreed step, the rank joins at another step."""
    run = of_four({1: (8, "before gather")}, {1: [None]}, barriers=tuple(range(12, 240, 6)), busy=3)
    run.go()
    check(run)
    assert joined(run) == [(1, 1)]


@pytest.mark.long
def test_a_rank_that_returns_as_training_ends_joins_or_exits() -> None:
    run = of_four({2: (236, "before gather")}, {2: [None]}, pace=0.0)
    run.go()
    check(run)
    assert [s.over or s.donor is not None for s in run.stays if s.rank == 2 and s.incarnation] == [True]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(SEEDS, 80 * SEEDS))
def test_a_longer_random_walk_keeps_global_parameters_equal(seed: int) -> None:
    test_a_random_walk_keeps_global_parameters_equal(seed)


@pytest.mark.one_in(16)
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_random_walk_keeps_global_parameters_equal(seed: int) -> None:
    rng = np.random.default_rng([20, seed])
    world_size = int(rng.integers(2, 6))
    period = int(rng.integers(1, 5))
    doomed = [int(rank) for rank in rng.permutation(world_size)[: int(rng.integers(1, world_size))]]
    dooms: dict[int, tuple[int, str]] = {}
    returns: dict[int, list[tuple[int, str] | None]] = {}
    for rank in doomed:
        dooms[rank] = int(rng.integers(1, 80)), str(rng.choice((*OF_AN_ALL_REDUCE, *OF_A_DONOR)))
        again = [
            (1, str(rng.choice(OF_A_JOINER)))
            if rng.random() < 0.5
            else (int(rng.integers(1, 30)), str(rng.choice(OF_AN_ALL_REDUCE)))
            for _ in range(int(rng.integers(0, 3)))
        ]
        returns[rank] = [*again, None]
    run = Returns(
        world_size,
        dooms,
        period=period,
        delay=int(rng.integers(period)),
        fragments=int(rng.integers(1, min(period, 4) + 1)),
        outer=OuterStep(0.7, 0.9) if rng.random() < 0.7 else OuterStep(),
        steps=200,
        barriers=tuple(range(int(rng.integers(10, 60)), 200, int(rng.integers(15, 90)))),
        longest=10.0,
        returns=returns,
        loading=float(rng.choice([0.0, 0.1])),
        busy=int(rng.integers(0, 4)) if rng.random() < 0.3 else 0,
    )
    run.go()
    check(run)
