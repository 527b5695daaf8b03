"""By default, real ranks compute what DDP, torch's model averager and torchft compute."""

import json

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import fit
from helpers.forked_ranks import run_processes
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.utils.data import DataLoader
from torchft_reference import PERIOD, RANKS, RECORD, STEPS, Network

from lightning_gossip import (
    DiLoCoStrategy,
    ElasticGossipStrategy,
    GossipMonitor,
    LocalSGDStrategy,
    RankTensorBoardLogger,
)

pytestmark = pytest.mark.forks

REPLICAS = {"evaluate": "replica", "start_method": "fork"}


class Parabola(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(()))

    def training_step(self, batch):
        return 1.5 * (self.weight - self.global_rank) ** 2

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.5)


def replicas_after_fit(folder, module, strategy, ranks=RANKS, steps=STEPS):
    callbacks = [] if type(strategy) is DDPStrategy else [GossipMonitor(1)]
    options = {"logger": RankTensorBoardLogger(folder), "log_every_n_steps": 1, "callbacks": callbacks, "max_epochs": 1}
    seen = fit(folder, module, strategy, devices=ranks, train=DataLoader(range(ranks * steps)), **options)
    return [rank["state"] for rank in seen]


@pytest.mark.cases("LocalSGDStrategy")
@pytest.mark.parametrize("kind", [LocalSGDStrategy, ElasticGossipStrategy])
def test_replicas_converge_at_a_learning_rate_that_suits_ddp(tmp_path, kind):
    replicas = replicas_after_fit(tmp_path, Parabola(), kind(period=1, **REPLICAS), ranks=2, steps=40)
    assert [float(replica["weight"]) for replica in replicas] == pytest.approx([0.5, 0.5])


@pytest.mark.long
def test_local_sgd_in_every_step_equals_ddp(tmp_path):
    expected = replicas_after_fit(tmp_path, Network(torch.optim.SGD), DDPStrategy(start_method="fork"))
    found = replicas_after_fit(tmp_path, Network(torch.optim.SGD), LocalSGDStrategy(period=1, **REPLICAS))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)


@pytest.mark.long
def test_local_sgd_equals_torchs_periodic_model_averager(tmp_path):
    def with_torch(rank):
        # it counts steps from 0, and first averages at the end of the warm-up
        module, averager = Network(), PeriodicModelAverager(PERIOD, warmup_steps=PERIOD - 1)
        optimizer = module.configure_optimizers()
        return module.train_plainly(rank, optimizer, lambda: averager.average_parameters(module.parameters()))

    expected = run_processes(tmp_path, RANKS, with_torch)
    found = replicas_after_fit(tmp_path, Network(), LocalSGDStrategy(PERIOD, adaptive_lr_scale=1, **REPLICAS))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)


@pytest.mark.long
def test_diloco_equals_torchft(tmp_path):
    recorded = json.loads(RECORD.read_text())["replicas"]
    expected = [{name: torch.tensor(values, dtype=torch.float64) for name, values in one.items()} for one in recorded]
    found = replicas_after_fit(
        tmp_path,
        Network(),
        DiLoCoStrategy(PERIOD, outer_lr=0.7, outer_momentum=0.9, wire_dtype=None, outer_warmup=0, **REPLICAS),
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)
