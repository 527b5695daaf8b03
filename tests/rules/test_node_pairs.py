"""``peers="hierarchical"``: a node sends at most one snapshot per step, and all replicas still reach their mean."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lightning_gossip.rules.node_pairs import crossing_interval
from lightning_gossip.rules.topologies import Schedule

LAYOUTS = [(4, 4), (8, 8), (4, 4, 4), (4, 4, 4, 4), (3, 3), (5, 3, 3), (8, 4), (8, 2), (4, 1, 1, 1), (2, 2, 1), (7, 1)]


def nodes_of(sizes):
    return tuple(np.repeat(np.arange(len(sizes)), sizes).tolist())


def partners(nodes, rounds, peers="hierarchical", **options):
    """Return a row for each round, in which an idle rank is its own partner."""
    schedule = Schedule(peers, **options)
    steps = schedule.period * np.arange(1, rounds + 1)
    choices = np.stack([schedule.choices(step, len(nodes), nodes) for step in steps.tolist()])
    return np.where(choices < 0, np.arange(len(nodes)), choices)


def sent_by_node(nodes, drawn):
    node_of = np.array(nodes)
    return np.bincount(node_of, weights=(node_of[drawn] != node_of).sum(axis=0))


@settings(max_examples=50)
@given(
    nodes=st.lists(st.integers(0, 4), min_size=2, max_size=24).map(tuple),
    period=st.integers(1, 9),
    seed=st.integers(0, 99),
)
def test_ranks_form_pairs_and_no_node_sends_more_than_one_snapshot_per_step(nodes, period, seed):
    rounds = 2 * crossing_interval(nodes, period, 1.0)
    drawn = partners(nodes, rounds, period=period, seed=seed)
    assert (np.take_along_axis(drawn, drawn, axis=1) == np.arange(len(nodes))).all()
    assert sent_by_node(nodes, drawn).max() <= rounds * period


@pytest.mark.parametrize("sizes", [(4, 4), (8, 8), (4, 4, 4), (8,) * 5], ids=str)
def test_equal_nodes_cross_with_all_ranks_once_in_as_many_steps_as_they_have_ranks(sizes):
    nodes = nodes_of(sizes)
    drawn = partners(nodes, 24)
    crosses = np.array(nodes)[drawn] != nodes
    assert (drawn != np.arange(len(nodes))).all(), "no rank is idle"
    assert (crosses == (np.arange(1, 25) % sizes[0] == 0)[:, None]).all()
    assert sent_by_node(nodes, partners(nodes, 24, "matching")).min() > 1.5 * 24


@pytest.mark.parametrize("sizes", LAYOUTS, ids=str)
@pytest.mark.parametrize("finished", [(), (0, 1)], ids=str)
def test_the_product_of_the_mixing_matrices_becomes_the_mean(sizes, finished):
    """The partner of a rank that has run out of data skips the round."""
    nodes = nodes_of(sizes)
    active = np.setdiff1d(np.arange(len(nodes)), finished)
    identity = product = np.eye(len(nodes))
    for row in partners(nodes, 160):
        is_skipped = np.isin(row, finished) | np.isin(np.arange(len(nodes)), finished)
        product = (identity + identity[np.where(is_skipped, np.arange(len(nodes)), row)]) / 2 @ product
    np.testing.assert_allclose(product.sum(axis=0), 1, atol=1e-12)
    np.testing.assert_allclose(product[np.ix_(active, active)], 1 / len(active), atol=1e-4)


@pytest.mark.parametrize("sizes", [(3, 3), (4, 4, 4), (5, 2), (3, 2, 1, 1)], ids=str)
def test_any_two_ranks_meet(sizes):
    """So replicas stay connected, whichever ranks have run out of data."""
    nodes = nodes_of(sizes)
    for rank, its_partners in enumerate(partners(nodes, 400).T):
        assert {*its_partners, rank} == set(range(len(nodes)))


@pytest.mark.parametrize(
    ("sizes", "options"),
    [
        ((8,), {}),
        ((7,), {"probability": 0.5}),
        ((1,) * 7, {}),
        ((4, 4), {"period": 4}),
        ((8, 5, 3), {"period": 9, "probability": 0.7}),
        ((8, 1), {}),
        ((4, 4), {"probability": 0.25}),
    ],
    ids=str,
)
def test_the_pairs_are_those_of_matching_where_it_sends_no_more(sizes, options):
    nodes = nodes_of(sizes)
    np.testing.assert_array_equal(
        partners(nodes, 20, seed=3, **options), partners(nodes, 20, "matching", seed=3, **options)
    )


def test_matching_ignores_the_nodes():
    np.testing.assert_array_equal(partners(nodes_of((4, 4)), 20, "matching"), partners((0,) * 8, 20, "matching"))


def test_ranks_that_are_alone_on_their_nodes_exchange_in_every_round():
    drawn = partners(nodes_of((4, 1, 1, 1, 1)), 20)
    assert (drawn != np.arange(8)).all()


def test_pairs_that_skip_rounds_leave_room_for_more_crossing_rounds():
    nodes = nodes_of((8, 8))
    drawn = partners(nodes, 800, probability=0.5)
    assert (drawn != np.arange(16)).mean() == pytest.approx(0.5, abs=0.03)
    assert sent_by_node(nodes, drawn) / 800 == pytest.approx([1, 1], abs=0.1)
