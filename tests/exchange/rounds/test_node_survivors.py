"""A rank is killed in each phase of a round in two levels. No survivor hangs, and all apply the round or none does."""

import os
import signal

import lightning.pytorch as pl
import pytest
import torch
from helpers.own_nodes import logs_of, run_nodes
from helpers.rounds_failures import OF_AN_ALL_REDUCE, Run, check
from helpers.waiting import LOST_AFTER, TIMEOUT
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCoStrategy
from lightning_gossip.transport import node_memory
from lightning_gossip.transport.link_medium import LinkMedium

pytestmark = [pytest.mark.faults, pytest.mark.linux]

MESSAGES = [f"at message {number}" for number in range(1, 9)]
"""Among two nodes of two: the headers, the first with an address; an answer; two between nodes; address and answer."""


@pytest.mark.slow
@pytest.mark.cases("at message 4-aabb-0", "at message 6-aabb-3", "at message 8-aabb-0", "before its vote-aaabb-3")
@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize("nodes", ["aabb", "aaabb"])
@pytest.mark.parametrize("point", [*MESSAGES, *OF_AN_ALL_REDUCE[:2], "before gather", "before its vote"])
def test_a_death_in_a_round_of_nodes(monkeypatch, point, nodes, delay):
    monkeypatch.setattr(node_memory, "LEAST_BYTES", 1)
    run = Run(len(nodes), {1: (8, point)}, delay=delay, barriers=(16,), nodes=nodes)
    lives = run.go()
    check(run, lives)
    everybody = tuple(range(len(nodes)))
    assert lives[1].died_at
    assert lives[0].applied[4, 0] == everybody
    assert (lives[0].applied.get((8, 0)) == everybody) == (point == "before its vote")
    assert lives[0].applied[20, 0] == (0, *everybody[2:])


class Doomed(pl.LightningModule):
    """Rank 1 is killed after a number of swaps in its third round. The model is large enough to be shared."""

    def __init__(self, swaps):
        super().__init__()
        self.layer = nn.Linear(1024, 512)
        self.swaps = swaps
        self.seen = []

    def on_train_batch_start(self, batch, index):
        if self.global_rank == 1 and self.global_step == 5:
            swap = LinkMedium.swap

            def swapping(medium, transfers):
                swap(medium, transfers)
                self.swaps -= any(transfer.nbytes for transfer in transfers)
                if not self.swaps:
                    os.kill(os.getpid(), signal.SIGKILL)

            LinkMedium.swap = swapping

    def training_step(self, batch):
        return (self.layer(batch) - 1).square().mean()

    def on_train_batch_end(self, outputs, batch, index):
        exchange = self.trainer.strategy.exchange
        self.seen.append((exchange.stats.exchanges, float(exchange.global_parameters["layer.weight"].double().sum())))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


PHASES = {
    "its terms are read": 1,
    "after its node's sum": 2,
    "after the sums have crossed": 3,
    "after the means have crossed": 4,
    "its mean is read": 5,
}


@pytest.mark.forks
@pytest.mark.cases("its terms are read-2", "its mean is read-None")
@pytest.mark.parametrize("min_replicas", [None, 2])
@pytest.mark.parametrize("phase", PHASES)
def test_a_process_is_killed_in_a_round(tmp_path, phase, min_replicas):
    def body(rank):
        module = Doomed(PHASES[phase])
        limits = {"timeout": TIMEOUT} | ({"lost_after": LOST_AFTER} if min_replicas else {})
        strategy = DiLoCoStrategy(period=2, wire_dtype=None, min_replicas=min_replicas, **limits)
        options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "max_epochs": 2}
        trainer = pl.Trainer(accelerator="cpu", devices=2, num_nodes=2, strategy=strategy, **options)
        trainer.fit(module, DataLoader(torch.randn(64, 1024), 2))
        return module.seen

    first, killed, *others = run_nodes(tmp_path, "aabb", body)
    assert killed is None
    if min_replicas is None:
        assert [first, *others] == [None] * 3
        assert all("rank 1" in logs_of(tmp_path, rank) for rank in (0, 2, 3))
        return
    assert others == [first, first]
    assert first[5] == first[4], "the round is dropped"
    assert first[-1][0] >= first[7][0] + 4, "the others make the rounds of the second epoch"
