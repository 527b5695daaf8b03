"""With `overlap=False`, real ranks compute what DDP, torch's model averager and torchft compute."""

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import fit
from helpers.forked_ranks import run_processes
from helpers.waiting import LIMIT
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy, GossipMonitor, LocalSGDStrategy, RankTensorBoardLogger

pytestmark = pytest.mark.forks

RANKS, PERIOD, STEPS = 3, 4, 22
REPLICAS = {"overlap": False, "evaluate": "replica", "start_method": "fork"}


class Parabola(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(()))

    def training_step(self, batch):
        return 1.5 * (self.weight - self.global_rank) ** 2

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.5)


class Network(pl.LightningModule):
    """A small network whose data has another distribution on each rank."""

    def __init__(self, optimizer=torch.optim.AdamW):
        super().__init__()
        torch.manual_seed(0)
        self.layers, self.optimizer = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1)).double(), optimizer

    def loss(self, rank, step):
        x = rank + torch.randn(5, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(100 * rank + step))
        return (self.layers(x) - x.sum(1, keepdim=True).sin()).square().mean()

    def training_step(self, batch, batch_idx):
        self.log("loss", loss := self.loss(self.global_rank, batch_idx))
        return loss

    def configure_optimizers(self):
        return self.optimizer(self.parameters(), lr=0.05)

    def train_plainly(self, rank, optimizer, after_step=lambda: None):
        for step in range(STEPS):
            optimizer.zero_grad()
            self.loss(rank, step).backward()
            optimizer.step()
            after_step()
        return self.state_dict()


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

    expected = run_processes(tmp_path, RANKS, with_torch, timeout=LIMIT)
    found = replicas_after_fit(tmp_path, Network(), LocalSGDStrategy(PERIOD, **REPLICAS))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)
