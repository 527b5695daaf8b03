"""Which peer a rank sends a request to in its own rounds, and in which rounds."""

from collections import Counter

import pytest

from lightning_gossip.rules.request_order import OwnRounds, another, first, neighbours
from lightning_gossip.rules.topologies import MatchingPeers, Schedule

ALL = tuple(range(8))
ONE_NODE = (0,) * 8


@pytest.mark.parametrize("peers", ["matching", "uniform", "weighted", "ring", "exponential"])
def test_the_first_request_goes_to_the_peer_from_the_schedule(peers: str) -> None:
    schedule = Schedule(peers, probability=0.8, seed=3)
    for step in range(1, 30):
        drawn = [first(schedule, step, rank, ALL, ONE_NODE) for rank in ALL]
        assert drawn == schedule.choices(step, 8).tolist()


@pytest.mark.parametrize(
    ("peers", "near"), [("ring", {1, 3}), ("exponential", {0, 3, 6}), ("uniform", {0, 1, 3, 4, 5, 6, 7})]
)
def test_further_requests_go_to_untried_neighbours(peers: str, near: set[int]) -> None:
    schedule = Schedule(peers, seed=1)
    assert set(neighbours(schedule, 2, 8)) == near
    asked = {another(schedule, step, 2, ALL, (), (), ONE_NODE) for step in range(1, 200)}
    assert asked == near
    for step in range(1, 50):
        tried = {another(schedule, step, 2, ALL, (), (), ONE_NODE)}
        second = another(schedule, step, 2, ALL, tried, (), ONE_NODE)
        assert second in near - tried
        assert another(schedule, step, 2, ALL, {*tried, second, 99}, (), ONE_NODE) == -1, (
            "at most three requests per round"
        )
    assert another(schedule, 1, 2, ALL, (), near, ONE_NODE) == -1, "no neighbour is left"


def test_nearer_ranks_are_likelier() -> None:
    schedule = Schedule("weighted", seed=5)
    counts = Counter(another(schedule, step, 0, ALL, (), (), ONE_NODE) for step in range(1, 2000))
    assert max(counts.values()) > 2 * min(counts.values())
    assert 0 not in counts


def test_requests_go_only_to_the_remaining_members() -> None:
    schedule = Schedule("uniform", seed=3)
    members = (0, 2, 5)
    for step in range(1, 50):
        assert first(schedule, step, 2, members, ONE_NODE) in {0, 5}
        assert another(schedule, step, 2, members, (), (), ONE_NODE) in {0, 5}
        assert another(schedule, step, 2, members, {0}, (), ONE_NODE) == 5


class PowersOfTwo(MatchingPeers):
    def check_world_size(self, world_size: int) -> None:
        if world_size & (world_size - 1):
            raise ValueError("needs a power of two")


def test_a_selector_that_does_not_support_the_number_of_members_draws_among_all_ranks() -> None:
    schedule = Schedule(PowersOfTwo(), seed=3)
    for step in range(1, 30):
        drawn = int(schedule.choices(step, 4)[0])
        assert first(schedule, step, 0, (0, 1, 3), ONE_NODE[:4]) == (-1 if drawn == 2 else drawn)


class Fixed:
    def choices(self, step: int, world_size: int) -> list[int]:
        return [1, 0, *[-1] * (world_size - 2)]


@pytest.mark.parametrize("peers", ["matching", "uniform", "weighted", "ring"])
def test_a_lost_rank_that_does_not_know_it_sends_no_requests(peers: str) -> None:
    schedule = Schedule(peers, seed=1)
    assert first(schedule, 5, 2, (0, 1, 3, 4, 5), ONE_NODE) == -1
    assert another(schedule, 5, 2, (0, 1, 3, 4, 5), (0,), (), ONE_NODE) == -1


def test_a_custom_peers_object_gives_one_request_per_round() -> None:
    schedule = Schedule(Fixed())
    assert first(schedule, 1, 0, ALL, ONE_NODE) == 1
    assert first(schedule, 1, 5, ALL, ONE_NODE) == -1
    assert another(schedule, 1, 0, ALL, {1}, (), ONE_NODE) == -1
    assert neighbours(schedule, 0, 8) == []


def test_an_extra_exchange_replaces_the_request_of_the_next_round() -> None:
    rounds = OwnRounds(in_pairs=True)
    assert rounds.begin(0, under_way=False) == (True, False)
    assert rounds.begin(0, under_way=False) == (True, True), "the previous round had no exchange"
    assert rounds.begin(2, under_way=False) == (False, False), "it had a second exchange, at another rank's request"
    assert rounds.begin(2, under_way=False) == (True, False), "the second exchange counted for the previous round"
    assert rounds.begin(2, under_way=True) == (False, False), "it is in an exchange"
    assert rounds.begin(3, under_way=False) == (True, False)
    alone = OwnRounds(in_pairs=False)
    assert alone.begin(0, under_way=False) == (True, False)
    assert alone.begin(2, under_way=False) == (True, False), (
        "an exchange counts only for the rank that sent the request"
    )


@pytest.mark.parametrize("size", [6, 10, 12])
def test_exponential_neighbours_on_a_circle_are_as_far_away_as_partners(size):
    schedule = Schedule("exponential")
    for rank in range(size):
        partners = {int(schedule.choices(step, size)[rank]) for step in range(1, 4 * size)}
        mirrored = {(2 * rank - partner) % size for partner in partners}
        assert set(neighbours(schedule, rank, size)) == partners | mirrored


def test_a_request_after_a_busy_partner_leaves_the_node_only_if_the_first_one_did():
    schedule, nodes = Schedule("hierarchical"), (0, 0, 0, 0, 4, 4, 4, 4)
    members = (0, 1, 2, 4, 5, 6, 7)
    for busy, expected in ((4, {6, 7}), (0, {1, 2})):
        assert {another(schedule, step, 5, members, {busy}, (), nodes) for step in range(1, 50)} == expected
    assert another(schedule, 1, 2, members, {0, 1}, (), nodes) == -1


def test_first_requests_follow_the_nodes_of_the_remaining_members():
    schedule, nodes = Schedule("hierarchical"), (0, 0, 0, 0, 4, 4, 4, 4)
    members = (2, 3, 4, 5, 6, 7)
    assert {first(schedule, step, 2, members, nodes) for step in range(1, 80, 2)} == {3}
    assert {first(schedule, step, 2, members, nodes) for step in range(2, 80, 2)} == {4, 5, 6, 7}


@pytest.mark.parametrize(("nodes", "period"), [(ONE_NODE, 1), (ALL, 1), ((0, 0, 0, 0, 4, 4, 4, 4), 4)])
def test_further_requests_are_those_of_matching_where_its_pairs_are(nodes, period):
    schedules = [Schedule(peers, period=period) for peers in ("hierarchical", "matching")]
    for step in range(period, 20 * period, period):
        assert len({another(schedule, step, 2, ALL, {step % 2 * 5}, (), nodes) for schedule in schedules}) == 1
