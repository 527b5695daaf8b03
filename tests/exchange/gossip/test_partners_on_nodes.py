"""By default, gossip finds most partners on a rank's own node: in loops and strategies, after a loss, and resumed."""

import copy
import threading
from types import SimpleNamespace

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from helpers.forked_fit import Linear, regression
from helpers.own_nodes import run_nodes
from helpers.thread_replicas import SHAPE, run_loops, updates
from helpers.threaded_loops import Loops, check, has_joined
from helpers.waiting import LIMIT
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy, Gossip, GossipStrategy
from lightning_gossip.membership import start
from lightning_gossip.membership.rank_layout import RankLayout
from lightning_gossip.rules.topologies import Schedule


def partners_and_values(steps):
    def body(loop):
        partners = []
        for _ in range(steps):
            loop.train(1)
            partners.append(loop.replicas._run.exchange.stats.partner)
        return partners, loop.values

    return body


def sent_by(node, nodes, partners):
    """Return the snapshots that ``node`` has sent to others; ``partners`` has those of each rank."""
    return sum(nodes[rank] == node != nodes[k] for rank, own in enumerate(partners) for k in own if k >= 0)


@pytest.mark.slow
@pytest.mark.cases("aaabbc-plain")
@pytest.mark.parametrize("options", [{}, {"variant": "push"}], ids=["plain", "push"])
@pytest.mark.parametrize("nodes", ["aaaabbbb", "ababab", "aaabbc"])
def test_a_node_sends_one_model_per_step_at_most_and_the_mean_is_kept(nodes, options):
    partners, values = zip(*run_loops(len(nodes), partners_and_values(12), Gossip, nodes, **options), strict=True)
    assert max(sent_by(node, nodes, partners) for node in nodes) == 12
    unmixed = np.zeros((len(nodes), *SHAPE))
    for step in range(1, 13):
        unmixed += updates(unmixed, step)
    np.testing.assert_allclose(np.mean(values, axis=0), unmixed.mean(axis=0), atol=1e-12)


@pytest.mark.parametrize(("nodes", "options"), [("aabb", {"peers": "matching"}), ("aaaa", {}), ("abcd", {})])
def test_the_partners_are_those_of_matching(nodes, options):
    partners, _ = zip(*run_loops(4, partners_and_values(6), Gossip, nodes, **options), strict=True)
    np.testing.assert_array_equal(np.transpose(partners), [Schedule("matching").choices(k, 4) for k in range(1, 7)])


@pytest.mark.slow
def test_asynchronous_ranks_ask_their_own_node_until_a_crossing_round(monkeypatch):
    def body(loop):
        exchanges, asked = loop.replicas._run.exchange._partners, []

        def request_of_a_busy_rank(partner, current, write):
            asked.append(nodes[partner] + nodes[exchanges.another(current.step, {partner}, set())])

        exchanges.request = request_of_a_busy_rank
        loop.train(4)
        all_have_asked.wait(LIMIT)  # a rank that has finished is no partner
        return asked

    # torch has a single hook for all threads
    monkeypatch.setattr("lightning_gossip.exchange.steps.Steps._before_update", lambda *_: None)
    nodes, all_have_asked = "aaaabbbb", threading.Barrier(8)
    asked = run_loops(8, body, Gossip, nodes, asynchronous=True)
    assert asked == [["aa", "aa", "aa", "bb"]] * 4 + [["bb", "bb", "bb", "aa"]] * 4


@pytest.mark.slow
@pytest.mark.cases("outer step")
@pytest.mark.parametrize("options", [{}, {"outer_momentum": 0.5}], ids=["plain", "outer step"])
def test_a_run_resumes_with_an_exchange_in_flight(options):
    def first(loop):
        loop.train(2)
        saved = copy.deepcopy((loop.model.state_dict(), loop.replicas.state_dict()))
        return saved, loop.train(7)

    def resumed(loop):
        loop.model.load_state_dict(saved[loop.rank][0])
        loop.replicas.load_state_dict(saved[loop.rank][1])
        return loop.train(7)

    options = options | {"period": 2, "delay": 1}
    saved, expected = zip(*run_loops(6, first, Gossip, "aaabbb", **options), strict=True)
    assert any(state["in_flight"] for _, state in saved)
    np.testing.assert_array_equal(run_loops(6, resumed, Gossip, "aaabbb", **options), expected)


@pytest.mark.slow
@pytest.mark.faults
def test_partners_follow_the_nodes_after_a_rank_was_lost_and_has_rejoined_elsewhere(monkeypatch):
    nodes = "aabb"
    loops = Loops(monkeypatch, 4, {1: [(5, "posted"), None]}, lambda loops: has_joined(loops, 1))
    is_first = lambda: loops.here.process.endswith("|0")  # noqa: E731
    monkeypatch.setattr(start, "own_node", lambda: nodes[loops.here.stay.rank] if is_first() else "c")
    [rejoined] = [stay for stay in check(loops.go()) if stay.rank == 1]
    assert {nodes[k] for step, (k,) in rejoined.mixed.items() if step % 2} == {"a"}
    assert {nodes[k] for step, (k,) in rejoined.mixed.items() if not step % 2} == {"b"}


def test_all_shards_of_a_replica_count_as_on_the_node_of_its_first_rank():
    membership = SimpleNamespace(nodes=(0, 0, 0, 3, 3, 3), replica_size=2)
    assert RankLayout(membership, sharded=True).nodes == (0, 0, 0, 0, 3, 3)


class _Noting(Linear):
    def on_train_start(self):
        self.partners = []

    def on_train_batch_end(self, *_):
        self.partners.append(self.trainer.strategy.exchange.stats.partner)


@pytest.mark.forks
@pytest.mark.cases("ElasticGossipStrategy-1")
@pytest.mark.parametrize(
    ("kind", "size"), [(ElasticGossipStrategy, 1), (GossipStrategy, 1), (ElasticGossipStrategy, 2)]
)
def test_a_strategy_pairs_the_replicas_of_a_node_in_every_other_step(tmp_path, kind, size):
    nodes = "a" * 2 * size + "b" * 2 * size

    def body(rank):
        module = _Noting()
        options = {"logger": False, "enable_checkpointing": False, "max_steps": 8, "num_nodes": 2}
        trainer = pl.Trainer(accelerator="cpu", devices=2 * size, strategy=kind(replica_size=size), **options)
        trainer.fit(module, DataLoader(regression(), 1))
        return module.partners, torch.nn.utils.parameters_to_vector(module.parameters()).tolist()

    partners, weights = zip(*run_nodes(tmp_path, nodes, body), strict=True)
    assert "".join(nodes[k] for k in partners[0]) == "ab" * 4
    assert weights == (weights[0],) * len(nodes)
