"""Whole fits of LocalSGD and DiLoCo with several ranks on each of several nodes."""

import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.named_nodes import on_nodes
from helpers.slow_ranks import rounds_within
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCoStrategy, LocalSGDStrategy
from lightning_gossip.transport import node_memory

pytestmark = pytest.mark.forks


@pytest.fixture(autouse=True)
def shares_all(monkeypatch):
    monkeypatch.setattr(node_memory, "LEAST_BYTES", 1)


class Wide(Linear):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Sequential(torch.nn.Linear(3, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1)).double()


class WithSGD(Wide):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.02)


def weights(ranks):
    return [rank["state"] for rank in ranks]


@pytest.mark.cases("aab")
@pytest.mark.parametrize("layout", ["aab", "aabb", "aaab"])
def test_a_round_in_every_step_is_ddp(tmp_path, layout):
    options = {"devices": len(layout), "max_epochs": 2}
    expected = fit(tmp_path, WithSGD(), DDPStrategy(start_method="fork"), **options)
    with on_nodes(layout):
        found = fit(tmp_path, WithSGD(), LocalSGDStrategy(period=1, start_method="fork"), **options)
    torch.testing.assert_close(weights(found), weights(expected), rtol=0, atol=1e-12)


@pytest.mark.long
@pytest.mark.parametrize("resumes_on", ["aabb", "aaaa"])
def test_a_round_in_flight_resumes(tmp_path, resumes_on):
    def run(layout, **options):
        strategy = DiLoCoStrategy(period=4, delay=3, fragments=2, wire_dtype=None, start_method="fork")
        saves = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=5, save_top_k=-1, enable_version_counter=False)
        train = DataLoader(regression(192), 4)
        with on_nodes(layout):
            options |= {"callbacks": [saves], "enable_checkpointing": True, "max_epochs": 2}
            return weights(fit(tmp_path, Wide(), strategy, devices=4, train=train, **options))

    expected = run("aabb")
    found = run(resumes_on, ckpt_path=tmp_path / "step=5.ckpt")
    torch.testing.assert_close(found, expected, rtol=0, atol=0 if resumes_on == "aabb" else 1e-10)


class Globals(Recorder):
    def on_train_end(self, trainer, module):
        exchange = trainer.strategy.exchange
        self.seen["rounds"] = exchange.stats.exchanges
        self.seen["global"] = {name: value.clone() for name, value in exchange.global_parameters.items()}


class Unequal(Wide):
    has_own_data = True

    def train_dataloader(self):
        return DataLoader(regression(160 + 40 * self.global_rank), 4)


@pytest.mark.long
@pytest.mark.parametrize("min_replicas", [None, 2])
@pytest.mark.parametrize("period", [4, "auto"])
def test_ranks_with_unequal_data_keep_the_same_global_parameters(tmp_path, period, min_replicas):
    strategy = DiLoCoStrategy(period=period, min_replicas=min_replicas, start_method="fork")
    options = {"devices": 4, "max_epochs": 2, "use_distributed_sampler": False, "val": DataLoader(regression(), 4)}
    with on_nodes("aabb"), rounds_within(4):
        ranks = fit(tmp_path, Unequal(), strategy, recorder=Globals(tmp_path), **options)
    for rank in ranks:
        assert rank["rounds"] == ranks[0]["rounds"] >= 3
        torch.testing.assert_close(rank["global"], ranks[0]["global"], rtol=0, atol=0)
        assert rank["metrics"]["val_loss"] < 1
