"""`adaptive_lr_scale` under Lightning's Trainer, with the simulation and DDP as controls."""

import copy
import json
import math
from functools import partial
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import LearningRateMonitor, ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.shared.simulation import Method, Replica, Simulator
from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, LocalSGDStrategy, RankTensorBoardLogger
from lightning_gossip.rules import adaptive_lr
from lightning_gossip.strategies import base

pytestmark = pytest.mark.forks

FORKED = {"start_method": "fork", "timeout": TIMEOUT}
LR = 0.01


class Scheduled(Linear):
    def training_step(self, batch, batch_idx):
        group = self.optimizers().param_groups[0]
        recorded(self).setdefault("in step", []).append((group["lr"], group["weight_decay"]))
        return super().training_step(batch, batch_idx)

    def on_train_batch_end(self, *args):
        recorded(self).setdefault("monitored", []).append(float(self.trainer.callback_metrics["lr-AdamW"]))

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [{"scheduler": ExponentialLR(optimizer, 0.5), "interval": "step"}]


@pytest.mark.parametrize(
    ("kind", "method"),
    [
        (ElasticGossipStrategy, {"exchange": "gossip"}),
        (partial(LocalSGDStrategy, period=2), {"exchange": "rounds", "period": 2}),
    ],
    ids=["gossip", "local sgd"],
)
def test_a_fit_equals_the_simulation_and_the_script_sees_its_own_rate(tmp_path, kind, method):
    module, data = Scheduled(), regression(64)

    def make_replica():
        model = copy.deepcopy(module)
        scheduler = ExponentialLR(Linear.configure_optimizers(model), 0.5)
        return Replica(model, lambda batch: Linear.training_step(model, batch, 0), [scheduler])

    simulator = Simulator(make_replica, Method(nodes=4, adaptive_lr_scale=2, rise=adaptive_lr.RISE, **method))
    simulator.train([data[rows] for rows in step.T] for step in torch.arange(64).view(4, 4, 4))
    loader = DataLoader(data, 4)
    logger = RankTensorBoardLogger(tmp_path, version=0)
    callbacks = [LearningRateMonitor("step"), ModelCheckpoint(tmp_path, "end"), InOrder()]
    options = {"logger": logger, "log_every_n_steps": 1, "enable_checkpointing": True, "max_epochs": 1}
    ranks = fit(tmp_path, module, kind(**FORKED), devices=4, train=loader, callbacks=callbacks, **options)
    torch.testing.assert_close(ranks[0]["state"], dict(simulator.consensus().state_dict()))
    rates = [0.05 * 0.5**step for step in range(5)]
    assert ranks[1]["in step"] == [(rate, 0.1) for rate in rates[:4]]
    assert ranks[0]["monitored"] == pytest.approx(rates[:4])
    [group] = torch.load(tmp_path / "end.ckpt")["optimizer_states"][0]["param_groups"]
    assert (group["lr"], group["weight_decay"]) == (rates[4], 0.1)


class InOrder(pl.Callback):
    def on_train_epoch_start(self, trainer, pl_module):
        trainer.train_dataloader.sampler.shuffle = False


class Constant(pl.LightningModule):
    """Each optimizer has a parameter whose gradient is 1, and records its steps in units of the learning rate."""

    def __init__(self, *kinds):
        super().__init__()
        self.automatic_optimization = False
        self.kinds = kinds
        self.weights = nn.ParameterList(torch.ones(2, dtype=torch.float64) for _ in kinds)

    def training_step(self, batch):
        self.zero_grad()
        self.manual_backward(sum(weight.sum() for weight in self.weights))
        before = [float(weight.detach()[0]) for weight in self.weights]
        for optimizer in self.optimizers() if len(self.kinds) > 1 else [self.optimizers()]:
            optimizer.step()
        lengths = [(old - float(weight.detach()[0])) / LR for old, weight in zip(before, self.weights, strict=True)]
        recorded(self).setdefault("lengths", []).append(lengths)

    def configure_optimizers(self):
        return [kind([weight], lr=LR) for kind, weight in zip(self.kinds, self.weights, strict=True)]


@pytest.mark.parametrize(
    ("make", "ranks", "expected"),
    [
        pytest.param(DownpourStrategy, 2, math.sqrt(2), id="downpour"),
        pytest.param(partial(DownpourStrategy, outer_momentum=0.5), 2, 1, id="outer step"),
        pytest.param(partial(DownpourStrategy, reduction="sum"), 2, 1, id="sum"),
        pytest.param(partial(DownpourStrategy, server_optimizer=torch.optim.Adagrad), 2, 1, id="server optimizer"),
        pytest.param(partial(LocalSGDStrategy, replica_size=2), 4, math.sqrt(2), id="replica_size"),
    ],
)
def test_each_adaptive_optimizer_gets_the_factor_of_the_replicas(tmp_path, monkeypatch, make, ranks, expected):
    monkeypatch.setattr(adaptive_lr, "RISE", 0)
    module = Constant(torch.optim.Adam, torch.optim.SGD, torch.optim.Adamax)
    logger = RankTensorBoardLogger(tmp_path, version=0)
    for seen in fit(tmp_path, module, make(**FORKED), devices=ranks, max_epochs=1, logger=logger, log_every_n_steps=1):
        assert seen["lengths"][0] == pytest.approx([expected, 1, expected])
    assert json.loads(Path(logger.log_dir, "metadata.json").read_text())["adaptive_lr_scale"] == expected


def test_downpours_first_worker_is_not_scaled_while_it_trains_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(adaptive_lr, "RISE", 0)
    first, second = fit(tmp_path, Constant(torch.optim.Adam), DownpourStrategy(warmup_steps=2, **FORKED), max_epochs=1)
    assert [length for [length] in first["lengths"][:4]] == pytest.approx([1, 1, math.sqrt(2), math.sqrt(2)])
    assert second["lengths"][0] == pytest.approx([math.sqrt(2)])


@pytest.mark.parametrize(
    "make", [ElasticGossipStrategy, partial(DownpourStrategy, load_balancing=False)], ids=["gossip", "downpour"]
)
def test_a_resumed_fit_continues_the_rise(tmp_path, make):
    def lengths(**options):
        options |= {"callbacks": [ModelCheckpoint(tmp_path, "{epoch}")], "enable_checkpointing": True}
        ranks = fit(tmp_path, Constant(torch.optim.Adam), make(**FORKED), **options)
        return [length for [length] in ranks[1]["lengths"]]

    found = lengths(max_epochs=1) + lengths(max_epochs=2, ckpt_path=tmp_path / "epoch=0.ckpt")
    assert found == pytest.approx([1 + (math.sqrt(2) - 1) * step / adaptive_lr.RISE for step in range(12)])


class MasterWeights(torch.optim.Optimizer):
    """Lets an inner Adam train float64 copies."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        self.pairs = [(p, p.detach().double()) for p in self.param_groups[0]["params"]]
        self.inner = torch.optim.Adam([master for _, master in self.pairs], lr)

    def step(self, closure):
        closure()
        for p, master in self.pairs:
            master.grad = p.grad.double()
        self.inner.step()
        for p, master in self.pairs:
            p.data.copy_(master)


class PassesItsRate(MasterWeights):
    """Has Adam's entries itself."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, lr)
        self.param_groups[0].update(betas=(0.9, 0.999), eps=1e-8)

    def step(self, closure):
        closure()
        self.inner.param_groups[0]["lr"] = self.param_groups[0]["lr"]
        super().step(list)


class Offloads(torch.optim.Optimizer):
    """Shows the groups of an Adam that trains copies of the same dtype, and lacks torch's hooks, as in torchao."""

    def __init__(self, parameters, lr):
        self.pairs = [(p, p.detach().clone()) for p in parameters]
        self.inner = torch.optim.Adam([copied for _, copied in self.pairs], lr)
        self.param_groups, self.state, self.defaults = self.inner.param_groups, self.inner.state, self.inner.defaults

    def step(self, closure):
        closure()
        for p, copied in self.pairs:
            copied.grad = p.grad
            copied.copy_(p.detach())
        self.inner.step()
        for p, copied in self.pairs:
            p.data.copy_(copied)


def adam_with_a_side(parameters, lr):
    adam = torch.optim.Adam(parameters, lr)
    adam.side = torch.optim.SGD([p.detach().clone() for p in parameters], lr)
    return adam


@pytest.mark.cases("MasterWeights", "PassesItsRate")
@pytest.mark.parametrize("kind", [MasterWeights, PassesItsRate, Offloads, adam_with_a_side])
def test_an_optimizer_that_holds_one_of_copies_gets_the_factor_once_and_logs_it(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(adaptive_lr, "RISE", 0)
    logger = RankTensorBoardLogger(tmp_path, version=0)
    options = {"max_epochs": 1, "logger": logger, "log_every_n_steps": 1}
    for seen in fit(tmp_path, Constant(kind).float(), ElasticGossipStrategy(**FORKED), **options):
        assert [length for [length] in seen["lengths"][:3]] == pytest.approx([math.sqrt(2)] * 3, rel=1e-4)
    assert json.loads(Path(logger.log_dir, "metadata.json").read_text())["adaptive_lr_scale"] == math.sqrt(2)


@pytest.mark.parametrize(("kind", "clip"), [(torch.optim.SGD, 1.0), (torch.optim.SGD, None), (torch.optim.Adam, 1.0)])
def test_a_line_says_what_a_clipped_sgd_needs(tmp_path, monkeypatch, kind, clip):
    class Clipped(Linear):
        def configure_optimizers(self):
            return kind(self.parameters(), LR)

    def note(line, *args):
        with (tmp_path / "lines").open("a") as file:
            print(line, file=file)

    monkeypatch.setattr(base.lightning_log, "info", note)
    (tmp_path / "lines").touch()
    fit(tmp_path, Clipped(), ElasticGossipStrategy(**FORKED), max_epochs=1, gradient_clip_val=clip)
    count = (tmp_path / "lines").read_text().count("steps are clipped, pass `adaptive_lr_scale=1.41`")
    assert count == (kind is torch.optim.SGD and clip is not None)


class Failing(torch.optim.Adam):
    def step(self, closure):
        closure()
        raise torch.OutOfMemoryError


def test_a_script_that_handles_an_exception_of_the_update_sees_its_own_rate(tmp_path):
    class Skipping(Constant):
        def training_step(self, batch):
            try:
                super().training_step(batch)
            except torch.OutOfMemoryError:
                recorded(self).setdefault("rates", set()).add(self.optimizers().param_groups[0]["lr"])

    ranks = fit(tmp_path, Skipping(Failing), ElasticGossipStrategy(**FORKED), max_epochs=1)
    assert [seen["rates"] for seen in ranks] == [{LR}] * 2


def test_the_checkpoints_after_an_exception_of_the_update_have_the_scripts_rate(tmp_path):
    class FailsLater(torch.optim.Adam):
        def step(self, closure):
            return Failing.step(self, closure) if self.state else super().step(closure)

    callbacks = [OnExceptionCheckpoint(tmp_path), ModelCheckpoint(tmp_path)]
    options = {"callbacks": callbacks, "enable_checkpointing": True, "max_epochs": 1}
    with pytest.raises(Exception, match="OutOfMemoryError"):
        fit(tmp_path, Constant(FailsLater), ElasticGossipStrategy(**FORKED), **options)
    saved = [torch.load(path, weights_only=False) for path in tmp_path.rglob("*.ckpt")]
    assert {state["param_groups"][0]["lr"] for each in saved for state in each["optimizer_states"]} == {LR}


class Recommender(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.users, self.items = (nn.Embedding.from_pretrained(0.1 * torch.randn(200, 8), False) for _ in range(2))

    def training_step(self, batch):
        users, items, ratings = batch
        return nn.functional.mse_loss((self.users(users) * self.items(items)).sum(1), ratings)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.005)


def test_a_recommender_learns_as_fast_as_under_ddp(tmp_path):
    pl.seed_everything(0, verbose=False)
    users, items = torch.randint(200, (2, 20_000))
    factors = torch.randn(2, 200, 2)
    data = TensorDataset(users, items, (factors[0, users] * factors[1, items]).sum(1) + 0.1 * torch.randn(20_000))
    start = Recommender()

    def loss(strategy):
        module = copy.deepcopy(start)
        ranks = fit(tmp_path, module, strategy, devices=4, train=DataLoader(data, 16), max_epochs=1)
        module.load_state_dict(ranks[0]["state"])
        return float(module.training_step(data[:]).detach())

    of_ddp = loss(DDPStrategy(**FORKED))
    scaled, unscaled = loss(ElasticGossipStrategy(**FORKED)), loss(ElasticGossipStrategy(adaptive_lr_scale=1, **FORKED))
    assert scaled < 1.15 * of_ddp
    assert unscaled > 1.5 * of_ddp
