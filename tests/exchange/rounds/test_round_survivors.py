"""A rank fails at each possible point of an all-reduce: the remaining ranks all apply the round, or all discard it."""

from typing import Any

import numpy as np
import pytest
from helpers.rounds_failures import OF_AN_ALL_REDUCE, Run, check

from lightning_gossip.coordination.stop import RunStopped
from lightning_gossip.rules.outer import OuterStep

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SEEDS = 25
"""Number of random runs."""

DATA_COMPLETE = ("before its vote", "after its vote", "before the vote", "after the vote")
"""Points at which all ranks already have the data of the round."""


@pytest.mark.cases(
    "before posting-4-0-1",
    "before its turn-4-3-1",
    "in its second half-4-3-1",
    "before its vote-4-0-4",
    "after its vote-4-3-1",
    "after the vote-5-0-1",
)
@pytest.mark.parametrize("fragments", [1, 4])
@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize("ranks", [4, 5])
@pytest.mark.parametrize("point", OF_AN_ALL_REDUCE)
def test_a_death_in_a_round(point: str, ranks: int, delay: int, fragments: int) -> None:
    run = Run(ranks, {2: (8, point)}, delay=delay, fragments=fragments, barriers=(16,))
    lives = run.go()
    check(run, lives)
    everybody = tuple(range(ranks))
    assert lives[0].applied[4, 0] == everybody
    if "the vote" not in point:  # otherwise another rank may have been first
        assert lives[2].died_at, "rank 2 was not killed"
        if point in DATA_COMPLETE:
            assert lives[0].applied.get((8, 0)) == everybody, "a round is applied if all ranks have its data"
        elif point != "in its second half":
            # the remaining ranks apply their own round if the rank is killed before it has chosen the members of that
            # step
            assert lives[0].applied.get((8, 0)) != everybody, "an incomplete round of all ranks is discarded"
        left = tuple(rank for rank in everybody if rank != 2)
        assert lives[0].applied[20, 0] == left


@pytest.mark.cases("points0-3", "points1-0", "points2-3", "points3-0")
@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize(
    "points",
    [
        ("before gather", "before gather"),
        ("in its second half", "before its vote"),
        ("after its vote", "before its vote"),
        ("before its turn", "before the vote"),
    ],
)
def test_two_deaths_in_one_round(points: tuple[str, str], delay: int) -> None:
    run = Run(5, {0: (8, points[0]), 3: (8, points[1])}, delay=delay, fragments=2)
    check(run, run.go())


def test_the_last_rank_continues_alone_and_makes_the_outer_step() -> None:
    dooms = {0: (4, "before gather"), 2: (12, "before its vote"), 1: (20, "before gather")}
    run = Run(4, dooms, barriers=(10, 18, 26), steps=33)
    lives = run.go()
    check(run, lives)
    members = {4: None, 12: (1, 2, 3), 16: None, 20: None, 28: (3,), 32: (3,)}
    assert {step: lives[3].applied.get((step, 0)) for step in members} == members


@pytest.mark.cases("2-3")
@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize("early", [0, 2])
def test_all_ranks_discard_the_remaining_rounds_when_one_finishes_early(early: int, delay: int) -> None:
    """All ranks have the same global parameters after every barrier, even if another rank is killed meanwhile."""
    for dooms in ({}, {1: (8, "before its turn")}, {1: (12, "before posting")}):
        run = Run(4, dooms, delay=delay, barriers=(10, 21), early={early: 5}, steps=33)
        lives = run.go()
        check(run, lives)
        rounds = {step for step, _ in lives[3].applied}
        assert 4 in rounds
        assert 8 not in rounds, "a rank has waited since step 5"
        assert {24, 28} <= rounds, "all ranks continue after the barrier"


def test_too_few_replicas_end_the_run() -> None:
    run = Run(4, {2: (8, "before gather"), 1: (12, "before posting")}, min_replicas=3, steps=4000)
    for rank, life in enumerate(run.go()):
        if rank in (0, 3):
            assert isinstance(life.error, RunStopped)
            assert "2 of 4 replicas are left, fewer than `min_replicas=3`: " in str(life.error)


@pytest.mark.long
def test_votes_are_cleaned_up() -> None:
    run = Run(4, steps=150, period=2)
    check(run, run.go())
    assert run.store.num_keys() < 100, "keys of rounds stay in the store"


@pytest.mark.cases("4", "13", "17")
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_random_walk_keeps_global_parameters_equal(seed: int) -> None:
    rng = np.random.default_rng([22, seed])
    world_size = int(rng.integers(2, 6))
    period = int(rng.integers(1, 6))
    doomed = rng.permutation(world_size)[: int(rng.integers(1, world_size))]
    at_once, when = rng.random() < 0.3, int(rng.integers(1, 24))
    fragments = int(rng.integers(1, min(period, 4) + 1))
    options: dict[str, Any] = {"early": {int(rng.integers(world_size)): 3}} if rng.random() < 0.3 else {}
    run = Run(
        world_size,
        {
            int(rank): (
                (when if at_once else int(rng.integers(1, 24))) // fragments * fragments,
                str(rng.choice(OF_AN_ALL_REDUCE)),
            )
            for rank in doomed
        },
        period=period,
        delay=int(rng.integers(period)),
        fragments=fragments,
        outer=OuterStep(0.7, 0.9) if rng.random() < 0.5 else OuterStep(),
        steps=26,
        barriers=(9, 18) if rng.random() < 0.7 else (),
        **options,
    )
    check(run, run.go())
