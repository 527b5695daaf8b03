"""One line recommends `replica_size="node"`, and only to runs that would accept it."""

import logging

import pytest
from helpers.forked_fit import Linear, regression
from helpers.own_nodes import run_nodes
from helpers.schemes import strategy_of
from lightning.pytorch import Trainer
from torch.utils.data import DataLoader

from lightning_gossip.rules.topologies import MatchingPeers
from lightning_gossip.trainer.start import accepts_node_replicas

EQUAL = 0, 0, 2, 2


class OfFour(MatchingPeers):
    def check_world_size(self, world_size):
        if world_size != 4:
            raise ValueError("needs four replicas")


@pytest.mark.parametrize(
    ("name", "options", "nodes", "expected"),
    [
        ("elastic", {}, EQUAL, True),
        ("diloco", {}, (0, 0, 0, 3, 3, 3, 6, 6, 6), True),
        ("local sgd, auto", {}, EQUAL, True),
        ("elastic", {"min_replicas": 2}, EQUAL, True),
        ("elastic", {"min_replicas": 3}, EQUAL, False),
        ("elastic", {}, (0, 0, 0, 0), False),
        ("elastic", {}, (0, 1, 2, 3), False),
        ("elastic", {}, (0, 0, 0, 3), False),
        ("elastic", {}, (0, 0, 2, 2, 2, 2), False),
        ("elastic", {}, (0, 1, 0, 1), False),
        ("elastic", {"replica_size": 2}, (0, 0, 0, 0, 4, 4, 4, 4), False),
        ("elastic", {"replicas_per_node": 2}, EQUAL, False),
        ("elastic", {"load_balancing": True}, EQUAL, False),
        ("elastic", {"peers": OfFour()}, EQUAL, False),
        ("asynchronous", {}, EQUAL, False),
        ("downpour", {}, EQUAL, False),
    ],
)
def test_the_nodes_and_the_other_arguments_decide(name, options, nodes, expected):
    strategy = strategy_of(name, **options)
    assert accepts_node_replicas(strategy.scheme, strategy.options, nodes) == expected


@pytest.mark.forks
@pytest.mark.cases("elastic")
@pytest.mark.parametrize("name", ["elastic", "local sgd, auto"])
def test_one_rank_recommends_it_once_and_the_run_accepts_it(tmp_path, name):
    def body(rank):
        handler, counts = logging.Handler(), []
        handler.emit = lambda record: counts.append(counts.pop() + ('`replica_size="node"`' in record.getMessage()))
        logging.getLogger("lightning.pytorch").addHandler(handler)
        quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
        for size in ("node", 1, 1):
            counts.append(0)
            strategy = strategy_of(name, start_method="popen", replica_size=size)
            trainer = Trainer(accelerator="cpu", devices=2, num_nodes=2, strategy=strategy, max_epochs=1, **quiet)
            trainer.fit(Linear(), DataLoader(regression(), 4))
        return counts

    assert run_nodes(tmp_path, "aabb", body) == [[0, 1, 0]] + [[0, 0, 0]] * 3
