"""A rank is killed at each possible point of a step and of a barrier: the remaining ranks continue
(membership/members.py).
"""

from typing import Any

import numpy as np
import pytest
from helpers.gossip_failures import AT_A_BARRIER, IN_A_STEP, Run, break_link, check
from helpers.waiting import until

from lightning_gossip.rules.mixing import ElasticMixing, MixingRule, PullMixing, PushMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.header import SendFailed
from lightning_gossip.transport.link import Link

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SEEDS = 60
"""Number of random runs; thirty times as many with ``make soak``."""


def of_four(dooms: dict[int, tuple[int, str]], **options: Any) -> Run:
    return Run(4, dooms, ElasticMixing(0.5), lambda: Schedule("matching", seed=3), barriers=(7, 14), **options)


@pytest.mark.parametrize("shared_memory", [True, False], ids=["shared memory", "links"])
@pytest.mark.parametrize("point", IN_A_STEP)
def test_a_death_in_a_step(point: str, shared_memory: bool) -> None:
    run = of_four({2: (5, point)}, shared_memory=shared_memory)
    lives = run.go()
    check(run, lives)
    if point == "before applying":
        assert any(2 in life.mixed.get(5, ()) for life in lives), "a payload that arrived completely is mixed"
    if point == "before posting":
        assert not any(2 in life.mixed.get(5, ()) for life in lives)


def test_the_payload_of_a_rank_killed_after_its_header_is_not_mixed(monkeypatch: pytest.MonkeyPatch) -> None:
    dooms = {2: (5, "after its header")}
    break_link(monkeypatch, dooms)
    run = of_four(dooms, shared_memory=False)
    lives = run.go()
    assert lives[2].died_at == 5
    assert not any(2 in life.mixed.get(5, ()) for life in lives), "the payload did not arrive"
    check(run, lives)


def test_a_complete_payload_is_mixed_although_sending_to_its_killed_sender_failed(monkeypatch):
    run = Run(2, {1: (1, "before applying")}, ElasticMixing(0.5), lambda: Schedule("matching"), shared_memory=False)
    swap = Link.swap

    def failing(link, outgoing, incoming, *pipeline):
        swap(link, outgoing, incoming, *pipeline)
        if link.own == "rank0":
            until(lambda: run.gone)
            raise SendFailed("Connection closed by peer", incoming)

    monkeypatch.setattr(Link, "swap", failing)
    lives = run.go()
    check(run, lives)
    assert lives[0].mixed[1] == (1,)


@pytest.mark.parametrize("point", AT_A_BARRIER)
def test_a_death_at_a_barrier(point: str) -> None:
    run = of_four({1: (7, point)})
    lives = run.go()
    assert lives[1].died_at == 7
    check(run, lives)


def test_a_death_while_the_others_connect_to_it() -> None:
    """No event interrupts gloo's constructor: a rank that waits there for one that has left waits until the timeout."""
    run = of_four({1: (7, "joining the group")})
    check(run, run.go())


@pytest.mark.parametrize("points", [("posted", "posted"), ("before applying", "before posting")])
def test_two_deaths_at_once_in_a_step(points: tuple[str, str]) -> None:
    run = of_four({0: (5, points[0]), 3: (5, points[1])})
    check(run, run.go())


@pytest.mark.parametrize(
    "points", [("after its message", "within the collective"), ("within the collective", "within the collective")]
)
def test_two_deaths_at_once_at_a_barrier(points: tuple[str, str]) -> None:
    run = of_four({0: (7, points[0]), 1: (7, points[1])})
    check(run, run.go())


def test_the_last_rank_continues_alone() -> None:
    run = of_four({rank: (3 + rank, "posted") for rank in range(3)})
    lives = run.go()
    check(run, lives)
    assert lives[3].steps == run.steps


def test_peers_are_chosen_among_the_remaining_ranks() -> None:
    run = of_four({2: (5, "posted")}, steps=400)
    lives = run.go()
    check(run, lives)
    lists = [lives[0].drawn[step] for step in range(1, 401)]
    assert lists[4] == (0, 1, 2, 3)
    assert lists[6:7] == [(0, 1, 2, 3)] or lists[6:7] == [(0, 1, 3)]
    assert lists[-1] == (0, 1, 3), "the killed rank is not chosen any more, at the latest after the barrier"
    assert lists[8] == (0, 1, 3), "from the barrier after step 7 on"


def test_too_few_replicas_end_the_run_with_an_error_that_names_lost_ranks() -> None:
    run = of_four({2: (5, "posted"), 1: (9, "posted")}, min_replicas=3, steps=3000)
    lives = run.go()
    for rank in (0, 3):
        text = str(lives[rank].error)
        assert text.startswith("2 of 4 replicas are left, fewer than `min_replicas=3`: rank "), text
        assert "rank 2 lost at step" in text
        assert "rank 1 lost at step" in text


RULES: tuple[MixingRule, ...] = (ElasticMixing(0.4), PullMixing(), PushMixing())


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(SEEDS, 30 * SEEDS))
def test_a_longer_random_walk_keeps_the_invariants(seed: int) -> None:
    test_a_random_walk_keeps_the_invariants(seed)


@pytest.mark.cases("18", "29", "26", "27", "30", "59")
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_random_walk_keeps_the_invariants(seed: int) -> None:
    rng = np.random.default_rng([19, seed])
    world_size = int(rng.integers(2, 6))
    deaths = int(rng.integers(1, world_size))
    doomed = rng.permutation(world_size)[:deaths]
    at_once = rng.random() < 0.3
    step = int(rng.integers(1, 19))
    dooms = {}
    for rank in doomed:
        when = step if at_once else int(rng.integers(1, 19))
        if rng.random() < 0.3:
            dooms[int(rank)] = ((6, 12)[int(rng.integers(2))], str(rng.choice(AT_A_BARRIER)))
        else:
            dooms[int(rank)] = (when, str(rng.choice(IN_A_STEP)))
    period = int(rng.integers(1, 4))
    peers = str(rng.choice(["matching", "uniform", "ring"]))
    run = Run(
        world_size,
        dooms,
        RULES[int(rng.integers(3))],
        lambda: Schedule(peers, period=period, seed=seed),
        steps=18,
        delay=int(rng.integers(period)),
        shared_memory=bool(rng.random() < 0.5),
        barriers=(6, 12),
    )
    check(run, run.go())
