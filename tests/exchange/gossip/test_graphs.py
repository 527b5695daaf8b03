"""Gossip on graphs with several neighbors per rank, against products with the mixing matrix."""

from dataclasses import dataclass

import networkx as nx
import numpy as np
import pytest
import torch
from helpers.extensions import SOURCES, run_example
from helpers.thread_replicas import SHAPE, run_loops, updates

from lightning_gossip import ElasticGossipStrategy, Gossip
from lightning_gossip.rules.topologies import Schedule, stability_limit

[Metropolis] = (run_example(source)["Metropolis"] for source in SOURCES if "class Metropolis" in source)
KITE = nx.Graph([(0, 1), (0, 2), (0, 3), (1, 2), (3, 4)])


@dataclass
class Fixed:
    neighbors: object

    def choices(self, step, world_size):
        return self.neighbors


def torus(side):
    return nx.convert_node_labels_to_integers(nx.grid_2d_graph(side, side, periodic=True))


def metropolis(graph, without=()):
    edges = nx.to_numpy_array(graph, range(len(graph)))
    matrix = edges / (1 + np.maximum.outer(edges.sum(0), edges.sum(0)))
    matrix[list(without)] = matrix[:, list(without)] = 0
    return matrix + np.diag(1 - matrix.sum(1))


def replay(matrix, steps, overlap=False):
    weights = np.zeros((len(matrix), *SHAPE))
    for step in range(1, steps + 1):
        update = updates(weights, step)
        weights = np.tensordot(matrix, weights, 1) + update if overlap else np.tensordot(matrix, weights + update, 1)
    return weights


@pytest.mark.parametrize(
    ("graph", "overlap", "shared_memory"),
    [(torus(3), False, True), (KITE, True, True), (KITE, False, False)],
    ids=["torus", "unequal degrees", "links"],
)
def test_the_documented_graph_multiplies_by_the_metropolis_matrix(graph, overlap, shared_memory):
    rule = Metropolis(graph)
    options = {"peers": rule, "mixing": rule, "overlap": overlap, "shared_memory": shared_memory}
    found = run_loops(len(graph), lambda loop: (loop.train(4), loop.replicas.stats.exchanges), Gossip, **options)
    weights, exchanges = zip(*found, strict=True)
    np.testing.assert_allclose(weights, replay(metropolis(graph), 4, overlap), rtol=0, atol=1e-12)
    assert list(exchanges) == [4 * graph.degree[rank] for rank in range(len(graph))]


@pytest.mark.parametrize(
    ("options", "matrix"),
    [
        ({"alpha": 0.25}, [[1 / 2, 1 / 4, 1 / 4], [1 / 4, 3 / 4, 0], [1 / 4, 0, 3 / 4]]),
        ({"variant": "pull"}, [[1 / 3, 1 / 3, 1 / 3], [0, 1, 0], [0, 0, 1]]),
        ({"variant": "push"}, [[1, 0, 0], [1 / 2, 1 / 2, 0], [1 / 2, 0, 1 / 2]]),
    ],
    ids=["elastic", "pull", "push"],
)
def test_edges_that_only_one_end_lists(options, matrix):
    found = run_loops(3, lambda loop: loop.train(4), Gossip, peers=Fixed([[1, 2], [], []]), **options)
    np.testing.assert_allclose(found, replay(matrix, 4), rtol=0, atol=1e-12)


def test_ranks_keep_their_places_in_a_fixed_graph_after_a_failure():
    def body(loop):
        if loop.rank == 1:
            with pytest.raises(MemoryError), loop.replicas:
                raise MemoryError
            return None
        loop.replicas.wait_for_all()
        return loop.train(4)

    found = run_loops(5, body, Gossip, peers=Metropolis(KITE), mixing=Metropolis(KITE))
    expected = replay(metropolis(KITE, without=[1]), 4)
    np.testing.assert_allclose([found[0], *found[2:]], expected[[0, 2, 3, 4]], rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    "neighbors",
    [
        [[2, 1, 2], [0], []],
        ({1, 2}, np.int64(0), -1),
        {2: (), 1: [0], 0: range(1, 3)},
        torch.tensor([[1, 2], [-1, 0], [-1, -1]]),
        nx.DiGraph([(0, 2), (0, 1), (1, 0)]).adj,
    ],
)
def test_neighbors_may_come_in_any_container(neighbors):
    assert Schedule(Fixed(neighbors)).choices(1, 3).tolist() == [[1, 2], [0, -1], [-1, -1]]


@pytest.mark.parametrize(
    ("neighbors", "message"),
    [
        ([[1, 2], [1], []], "rank 1 chose 1"),
        ([[1, 3], [], []], "rank 0 chose 3"),
        ([[(0, 1)], [], []], r"rank 0 chose \(0, 1\)"),
        (1 - np.eye(3, dtype=int), "rank 0 chose 0"),
        ([[True], [], []], "rank 0 chose True"),
        ({1: [2], 2: [3], 3: [1]}, "it returned"),
        (None, "it returned None"),
    ],
)
def test_invalid_neighbors_are_named(neighbors, message):
    with pytest.raises(ValueError, match=f"`peers.choices` of Fixed .* 3 lists of other ranks; at step 1 {message}"):
        Schedule(Fixed(neighbors)).choices(1, 3)


def test_a_graph_of_another_size_is_rejected():
    with pytest.raises(ValueError, match="the graph needs 5 ranks, got 2"):
        run_loops(2, lambda loop: None, Gossip, peers=Metropolis(KITE))


def test_asynchronous_gossip_rejects_several_neighbors():
    def body(loop):
        with pytest.raises(ValueError, match="at most one peer per rank with `asynchronous=True`, but Fixed chose 2"):
            loop.train(1)

    run_loops(3, body, Gossip, peers=Fixed(nx.cycle_graph(3).adj), asynchronous=True)


@pytest.mark.parametrize(("graph", "limit"), [(torus(4), 1 / 4), (nx.cycle_graph(4), 1 / 2), (nx.star_graph(5), 1 / 3)])
def test_an_alpha_from_the_spectral_limit_on_causes_a_warning(graph, limit):
    def warning(alpha):
        return ElasticGossipStrategy(alpha, peers=Fixed(graph.adj)).scheme.warning(0, 100, len(graph))

    assert stability_limit(Schedule(Fixed(graph.adj)), len(graph)) == pytest.approx(limit)
    assert "stability limit of this graph" in warning(limit)
    assert not warning(0.99 * limit)
