"""All ranks know which of them share a node."""

import lightning.pytorch as pl
import pytest
from helpers.forked_fit import Linear, regression
from helpers.own_nodes import run_nodes
from helpers.thread_replicas import run_loops
from helpers.threaded_loops import Loops, check, has_joined
from torch.utils.data import DataLoader

from lightning_gossip import Gossip, LocalSGDStrategy
from lightning_gossip.membership import start
from lightning_gossip.replica.consensus import mean


def test_the_ranks_of_a_loop_agree_on_their_nodes():
    assert run_loops(5, lambda loop: loop.replicas._membership.nodes, Gossip, nodes="abacb") == [(0, 1, 0, 3, 1)] * 5


def test_the_ranks_of_a_loop_on_one_host_share_a_node():
    assert run_loops(3, lambda loop: loop.replicas._membership.nodes, Gossip) == [(0, 0, 0)] * 3


class _Noting(Linear):
    def on_train_start(self):
        self.nodes = self.trainer.strategy.running.membership.nodes


@pytest.mark.forks
@pytest.mark.cases("None")
@pytest.mark.parametrize("min_replicas", [None, 1])
def test_a_strategy_takes_the_nodes_from_its_launcher(tmp_path, min_replicas):
    def body(rank):
        module = _Noting()
        strategy = LocalSGDStrategy(min_replicas=min_replicas)
        options = {"logger": False, "enable_checkpointing": False, "max_epochs": 1, "num_nodes": 2}
        trainer = pl.Trainer(accelerator="cpu", devices=2 if rank < 2 else 1, strategy=strategy, **options)
        trainer.fit(module, DataLoader(regression(), 2))
        return module.nodes

    assert run_nodes(tmp_path, "aab", body) == [(0, 0, 2)] * 3


@pytest.mark.slow
@pytest.mark.faults
def test_a_rank_that_rejoins_knows_the_nodes_of_the_members(monkeypatch):
    loops = Loops(monkeypatch, 5, {1: [(5, "posted"), None]}, lambda loops: has_joined(loops, 1))
    monkeypatch.setattr(start, "own_node", lambda: "aabbb"[loops.here.stay.rank])
    monkeypatch.setattr(mean, "_SMALL", 0)  # the consensus model takes two levels
    stays = check(loops.go())
    assert {(stay.members, stay.gossip._membership.nodes) for stay in stays} == {((0, 2, 3, 4, 1), (0, 0, 2, 2, 2))}
