"""Which ranks exchange with each other: frequencies, agreement between ranks, and the stability limit."""

import itertools
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lightning_gossip.rules.topologies import (
    SELECTORS,
    Peers,
    Schedule,
    WeightedPeers,
    peer_probabilities,
    stability_limit,
)

SEEDS, STEPS = st.integers(0, 2**63 - 1), st.integers(1, 2**40)


def rounds(schedule: Schedule, world_size: int, count: int) -> np.ndarray:
    steps = (schedule.period * (r + 1) for r in range(count))
    return np.stack([schedule.choices(step, world_size) for step in steps])


@pytest.mark.parametrize("peers", SELECTORS)
@given(world_size=st.integers(2, 70), probability=st.floats(0.01, 1), seed=SEEDS, step=STEPS)
def test_choices_are_other_ranks(peers, world_size, probability, seed, step):
    choices = Schedule(peers, probability, seed=seed).choices(step, world_size)
    assert -1 <= choices.min() <= choices.max() < world_size
    assert (choices != np.arange(world_size)).all()
    if in_pairs := peers in ("hierarchical", "matching", "ring", "exponential"):
        paired = np.flatnonzero(choices >= 0)
        assert (choices[choices[paired]] == paired).all(), "pairs choose each other"
    idle = Schedule(peers, seed=seed).choices(step, world_size) < 0
    assert idle.sum() == (world_size % 2 if in_pairs else 0)


@pytest.mark.slow
@pytest.mark.cases("0.125-matching", "0.6-uniform")
@pytest.mark.parametrize("peers", ["matching", "uniform", "weighted", "ring", "exponential"])
@pytest.mark.parametrize("probability", [0.125, 0.6])
def test_probability_is_the_frequency_of_taking_part(peers: str, probability: float) -> None:
    count, world_size = 20_000, 4
    taking_part = rounds(Schedule(peers, probability, seed=5), world_size, count) >= 0
    coins = count * (world_size if peers in ("uniform", "weighted") else world_size // 2)
    sigma = (probability * (1 - probability) / coins) ** 0.5
    assert abs(taking_part.mean() - probability) < 4 * sigma
    if peers in ("uniform", "weighted"):  # the ranks' random choices are independent
        together = (taking_part[:, 0] & taking_part[:, 1]).mean()
        assert abs(together - probability**2) < 4 * (probability**2 / count) ** 0.5


@pytest.mark.slow
@pytest.mark.cases("uniform")
@pytest.mark.parametrize("peers", ["matching", "uniform", "weighted"])
def test_partners_are_drawn_with_their_weights(peers: str) -> None:
    count, n, seed = 40_000, 5, 11
    choices = rounds(Schedule(peers, seed=seed), n, count)
    if peers == "weighted":
        expected = peer_probabilities(seed, n, 1.0)
        positions_differ = np.unique(expected[expected > 0]).size > n
        assert positions_differ, "weights are not uniform"
    else:
        # matching: 5 ranks, each idle in a fifth of the rounds
        expected = (1 - np.eye(n)) / (n - 1) * (0.8 if peers == "matching" else 1.0)
    frequency = np.stack([(choices == k).mean(axis=0) for k in range(n)], axis=1)
    assert np.abs(frequency - expected).max() < 4.5 * (0.25 / count) ** 0.5


def test_weights_follow_the_penalty() -> None:
    mild, strong = peer_probabilities(1, 6, 0.0), peer_probabilities(1, 6, 4.0)
    np.testing.assert_allclose(mild[~np.eye(6, dtype=bool)], 1 / 5)
    assert strong.max() > 0.5
    np.testing.assert_allclose(strong.sum(axis=1), 1)


def direct_probabilities(seed: int, n: int, penalty: float) -> np.ndarray:
    """Compute the weights 1 / (d + 1e-5)^penalty directly."""
    positions = np.random.Generator(np.random.Philox(key=seed)).random((n, 2))
    weights = (np.linalg.norm(positions[:, None] - positions[None], axis=2) + 1e-5) ** -penalty
    np.fill_diagonal(weights, 0)
    return weights / weights.sum(axis=1, keepdims=True)


@pytest.mark.parametrize("penalty", [0.0, 0.5, 1.0, 2.5, 8.0])
def test_choices_match_directly_computed_probabilities(penalty: float) -> None:
    n, seed, count = 9, 4, 2000
    expected = direct_probabilities(seed, n, penalty)
    np.testing.assert_allclose(peer_probabilities(seed, n, penalty), expected, rtol=1e-13)
    choices = rounds(Schedule(WeightedPeers(penalty), seed=seed), n, count)
    for step in range(1, count + 1):
        picks = np.random.Generator(np.random.Philox(key=seed, counter=[0, 0, step, 0])).random((2, n))[1]
        rows = zip(np.cumsum(expected, axis=1), picks, strict=True)
        chosen = [np.searchsorted(row, pick * row[-1], "right") for row, pick in rows]
        assert choices[step - 1].tolist() == chosen


@pytest.mark.parametrize("penalty", [70.0, 1e4, 1e308])
@pytest.mark.filterwarnings("error")
def test_a_large_penalty_chooses_the_nearest(penalty: float) -> None:
    n, seed = 12, 3
    probabilities = peer_probabilities(seed, n, penalty)
    np.testing.assert_allclose(probabilities.sum(axis=1), 1)
    assert (np.diag(probabilities) == 0).all()
    choices = rounds(Schedule(WeightedPeers(penalty), seed=seed), n, 50)
    assert (choices != np.arange(n)).all()
    if penalty > 100:
        assert (choices == probabilities.argmax(axis=1)).all()
        assert (probabilities.argmax(axis=1) == direct_probabilities(seed, n, 1.0).argmax(axis=1)).all()


@given(st.sampled_from(list(SELECTORS)), SEEDS, st.lists(st.tuples(STEPS, st.integers(2, 9)), min_size=2, max_size=5))
def test_choices_do_not_depend_on_earlier_calls(peers, seed, calls):
    used = Schedule(peers, 0.7, seed=seed)
    for call in calls:
        np.testing.assert_array_equal(used.choices(*call), Schedule(peers, 0.7, seed=seed).choices(*call))


@pytest.mark.parametrize("peers", SELECTORS)
def test_choices_depend_on_the_seed(peers):
    assert (rounds(Schedule(peers, 0.7, seed=9), 4, 40) != rounds(Schedule(peers, 0.7, seed=10), 4, 40)).any()


@pytest.mark.parametrize("peers", SELECTORS)
def test_rounds_come_at_multiples_of_the_period(peers: str) -> None:
    schedule = Schedule(peers, period=3)
    for step in range(1, 13):
        assert (schedule.choices(step, 4) >= 0).any() == (step % 3 == 0)


def test_ring_and_exponential_follow_the_round_number() -> None:
    ring = Schedule("ring", period=2)
    assert ring.choices(2, 5).tolist() == [-1, 2, 1, 4, 3]  # round 1: 1-2, 3-4
    assert ring.choices(4, 5).tolist() == [4, -1, 3, 2, 0]  # round 2: 2-3, 4-0
    exponential = Schedule("exponential")
    assert exponential.choices(1, 8).tolist() == [2, 3, 0, 1, 6, 7, 4, 5]
    assert exponential.choices(3, 8).tolist() == [1, 0, 3, 2, 5, 4, 7, 6]
    assert exponential.choices(2, 6).tolist() == [1, 0, 3, 2, 5, 4]
    assert exponential.choices(3, 6).tolist() == [3, 4, 5, 0, 1, 2]
    assert exponential.choices(2, 5).tolist() == [4, 2, 1, -1, 0]


@pytest.mark.parametrize("world_size", [2, 3, 4, 5, 6, 7, 8, 11, 12, 17, 31, 48, 128])
def test_exponential_partners_spread_information_faster_than_random_pairs(world_size: int) -> None:
    rounds_needed = (world_size - 1).bit_length()

    def variance(peers: str, turn: int) -> float:
        """Return the variance that is left of independent values after log2 n rounds."""
        schedule = Schedule(peers, seed=turn)
        values = np.eye(world_size)
        for step in range(turn * rounds_needed + 1, (turn + 1) * rounds_needed + 1):
            choices = schedule.choices(step, world_size)
            values = (values + values[np.where(choices < 0, np.arange(world_size), choices)]) / 2
        return float(values.var(axis=0).sum())

    left, random_pairs = (np.mean([variance(p, turn) for turn in range(20)]) for p in ("exponential", "matching"))
    if world_size & (world_size - 1):
        assert left < 0.7 * random_pairs
    else:
        assert left < 1e-12


def test_a_single_rank_has_no_peer() -> None:
    for peers in SELECTORS:
        assert Schedule(peers).choices(1, 1).tolist() == [-1]


class Given:
    def __init__(self, choices: Any) -> None:
        self.given = choices

    def choices(self, step: int, world_size: int) -> Any:
        return self.given


def test_custom_peers_choose_at_multiples_of_the_period() -> None:
    schedule = Schedule(Given(np.array([1, -1, 1])), period=2)
    assert schedule.choices(1, 3).tolist() == [-1, -1, -1]
    assert schedule.choices(2, 3).tolist() == [1, -1, 1]


@pytest.mark.parametrize("choices", [[0, 0, 1], [1, 2], [1, 3, 0], [1, -2, 0], [1.0, 2.0, 0.0], "abc"])
def test_choices_of_custom_peers_are_checked(choices: Any) -> None:
    with pytest.raises(ValueError, match=r"`peers.choices` of Given must return 3 integers"):
        Schedule(Given(choices)).choices(1, 3)


@pytest.mark.parametrize(
    ("kwargs", "message"),
    [
        ({"peers": "nearest"}, "`peers` must be one of 'hierarchical', 'matching', .* got 'nearest'"),
        ({"peers": 3}, "`peers` must be one of"),
        ({"peers": Given}, r"`peers` must be one of .* or an object with `choices\(.*\)`; got <class '.*Given'>"),
        ({"peers": WeightedPeers}, "`peers` must be one of .* got <class '.*WeightedPeers'>"),
        ({"probability": 0.0}, r"`probability` must be a number in \(0, 1\], got 0.0"),
        ({"probability": 1.5}, "`probability`"),
        ({"probability": float("nan")}, "`probability`"),
        ({"probability": True}, "`probability`"),
        ({"period": 0}, "`period` must be an integer of at least 1, got 0"),
        ({"period": 2.0}, "`period`"),
        ({"seed": -1}, "`seed`"),
        ({"peers": Given([]), "probability": 0.5}, "must be 1.0 with a custom `peers` object"),
    ],
)
def test_arguments_are_checked(kwargs: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Schedule(**kwargs)


def test_penalty_is_checked() -> None:
    with pytest.raises(ValueError, match="`penalty`"):
        WeightedPeers(penalty=-1)


def laplacians(n: int) -> list[np.ndarray]:
    """Return the Laplacians of all equally likely rounds of `uniform` at probability 1.

    Every rank chooses one of the others.
    """
    found = []
    for chosen in itertools.product(*[[k for k in range(n) if k != i] for i in range(n)]):
        adjacency = np.zeros((n, n))
        for i, k in enumerate(chosen):
            adjacency[i, k] = adjacency[k, i] = 1
        found.append(np.diag(adjacency.sum(1)) - adjacency)
    return found


@pytest.mark.long
def test_stability_limit_equals_its_definition() -> None:
    n = 4
    mean = np.mean(laplacians(n), axis=0)
    mean_square = np.mean([lap @ lap for lap in laplacians(n)], axis=0)
    expected = 2 * np.trace(mean) / np.trace(mean_square)
    assert expected == pytest.approx(0.68, abs=0.005)
    assert stability_limit(Schedule("uniform"), n) == pytest.approx(expected, rel=0.01)
    assert stability_limit(Schedule("uniform"), 32) == pytest.approx(0.58, abs=0.01)
    assert stability_limit(Schedule("matching"), 4) == 1.0
    for peers, world_size in itertools.product(("uniform", "weighted", "ring"), (2, 3, 64)):
        assert stability_limit(Schedule(peers), world_size) > 0.5, "0.5 is stable for all named peers"


class Table:
    """Peers for a given number of rounds, in which every rank chooses rank 0."""

    def __init__(self, rounds: int) -> None:
        self.rounds, self.asked = rounds, 0

    def choices(self, step: int, world_size: int) -> list[int]:
        self.asked += 1
        return ([[1, *[0] * (world_size - 1)]] * self.rounds)[step - 1]


@pytest.mark.parametrize(("rounds", "asked"), [(3, 4), (10_000, 64)])
def test_stability_limit_of_custom_peers_needs_few_rounds(rounds: int, asked: int) -> None:
    """For a star of n ranks, d = n − 1 once and 1 otherwise: 2 · 2 (n − 1) / ((n − 1) n + 2 (n − 1)) = 4 / (n + 2)."""
    for n in (3, 8):
        table = Table(rounds)
        assert stability_limit(Schedule(table), n) == pytest.approx(4 / (n + 2))
        assert table.asked == asked


def test_a_single_rank_has_the_stability_limit_of_a_pair():
    assert stability_limit(Schedule("uniform"), 1) == stability_limit(Schedule("matching"), 2) == 1.0


def test_a_lookup_error_in_a_subclass_of_peers_is_not_taken_for_the_end_of_a_table():
    class Broken(Peers):
        def draw(self, rng, round_):
            raise KeyError("site")

    with pytest.raises(KeyError, match="site"):
        stability_limit(Schedule(Broken()), 4)


def test_errors_of_custom_peers_are_raised() -> None:
    assert stability_limit(Schedule(Table(0)), 4) == 1.0, "the limit is not known"
    with pytest.raises(IndexError):
        Schedule(Table(0)).choices(1, 4)
    with pytest.raises(ValueError, match=r"`peers.choices` of Given"):
        stability_limit(Schedule(Given([7, 7, 7, 7])), 4)
