"""Gossip's recipe, with the momentum in the exchange, and the warning for an optimizer that keeps its own."""

import logging
from functools import partial

import lightning.pytorch as pl
import pytest
import torch
from helpers.faulty_fits import OnceOnly, Pace, run, surviving
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.thread_replicas import run_loops
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCo, ElasticGossipStrategy, Gossip

RECIPE = {"period": 8, "delay": 3, "wire_dtype": "int8", "outer_momentum": 0.8}
WARNING = "Both momenta are high"
WITHOUT_MOMENTUM = {"sgd": partial(SGD, lr=0.02), "adam": partial(Adam, lr=0.02, betas=(0.0, 0.99))}


def one_cycle(parameters, **options):
    optimizer = SGD(parameters, lr=0.02)
    scheduler = OneCycleLR(optimizer, 0.02, total_steps=100, **options)
    return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Module(Linear):
    def __init__(self, optimizer):
        super().__init__()
        self.make_optimizer = optimizer

    def configure_optimizers(self):
        return self.make_optimizer(self.parameters())


class RecordsWarnings(Callback, logging.Handler):
    def __init__(self):
        logging.Handler.__init__(self, logging.WARNING)
        self.messages = []

    def emit(self, record):
        self.messages.append(record.getMessage())

    def on_fit_start(self, trainer, module):
        logging.getLogger("lightning_gossip").addHandler(self)
        recorded(module)["warnings"] = self.messages


@pytest.mark.forks
@pytest.mark.parametrize(
    ("optimizer", "momentum"),
    [
        (partial(SGD, lr=0.002, momentum=0.9), 0.9),
        (partial(Adam, lr=0.002), 0.9),
        (one_cycle, 0.95),
        (partial(one_cycle, cycle_momentum=False), None),
    ],
    ids=["sgd", "adam", "one cycle", "one cycle without momentum"],
)
def test_a_fit_warns_once_of_two_high_momenta(tmp_path, optimizer, momentum):
    strategy = ElasticGossipStrategy(start_method="fork", **RECIPE)
    first, second = fit(tmp_path, Module(optimizer), strategy, callbacks=[RecordsWarnings()], max_epochs=3)
    assert second["warnings"] == []
    if momentum is None:
        assert first["warnings"] == []
    else:
        [message] = first["warnings"]
        assert message.startswith(WARNING)
        assert f"is {momentum}, with `period=8`" in message


@pytest.mark.parametrize(
    ("kind", "options", "momentum", "warnings"),
    [
        (Gossip, RECIPE, 0.9, 1),
        (Gossip, RECIPE, 0.75, 1),
        (Gossip, RECIPE, 0.74, 0),
        (Gossip, RECIPE, 0.0, 0),
        (Gossip, {"period": 8, "outer_momentum": 0.8, "asynchronous": True}, 0.9, 1),
        (Gossip, {"period": 25, "outer_momentum": 0.9}, 0.9, 0),
        (Gossip, {"period": 8, "outer_lr": 0.7}, 0.9, 0),
        (Gossip, {"period": 8}, 0.9, 0),
        (DiLoCo, {"period": 8}, 0.9, 0),
    ],
)
def test_a_loop_warns_if_the_momentum_outlasts_a_round(caplog, kind, options, momentum, warnings):
    def train(loop):
        for _ in range(2):  # a second optimizer does not repeat the warning
            loop.optimizer = SGD(loop.model.parameters(), 0.01, momentum)
            loop.train(5)

    run_loops(2, train, kind, **options)
    assert caplog.text.count(WARNING) == warnings


def test_the_optimizer_of_another_module_causes_no_warning(caplog):
    def train(loop):
        with loop.replicas.step():
            SGD([torch.zeros(1)], 0.01, momentum=0.9).step()
        loop.train(9)

    run_loops(2, train, Gossip, **RECIPE)
    assert WARNING not in caplog.text


@pytest.mark.forks
@pytest.mark.cases("adam-2")
@pytest.mark.parametrize("gain", [False, 2])
@pytest.mark.parametrize("optimizer", WITHOUT_MOMENTUM)
def test_the_recipe_resumes_exactly_from_the_end_of_each_epoch(tmp_path, optimizer, gain):
    def train(**options):
        pl.seed_everything(3, verbose=False)
        strategy = ElasticGossipStrategy(start_method="fork", orthogonalize=gain, **RECIPE)
        module = Module(WITHOUT_MOMENTUM[optimizer])
        layers = torch.nn.Linear(3, 5), torch.nn.Tanh(), torch.nn.Linear(5, 1)
        module.layer = torch.nn.Sequential(*layers).double()
        return fit(tmp_path, module, strategy, max_epochs=6, val=DataLoader(regression(), 8), **options)

    saving = ModelCheckpoint(tmp_path / "saved", filename="{epoch}", save_top_k=-1)
    unbroken = train(callbacks=[saving], enable_checkpointing=True)
    for epoch in (1, 2):  # after 12 steps no exchange is in flight, and after 18 one is
        resumed = train(ckpt_path=tmp_path / "saved" / f"epoch={epoch}.ckpt")
        for before, after in zip(unbroken, resumed, strict=True):
            torch.testing.assert_close(after["state"], before["state"], rtol=0, atol=0)


class SlowWhileOneIsMissing(Pace):
    """Gives a killed rank minutes to return, and costs no time once it has."""

    def on_train_batch_start(self, trainer, *args):
        if len(trainer.strategy.members) < trainer.world_size:
            super().on_train_batch_start()

    def on_train_end(self, trainer, module):
        recorded(module)["incarnation"] = trainer.strategy.coordinator.incarnation


@pytest.mark.forks
@pytest.mark.faults
@pytest.mark.cases("adam-0")
@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("optimizer", WITHOUT_MOMENTUM)
def test_the_recipe_survives_a_killed_and_restarted_rank(tmp_path, optimizer, rank):
    seen = run(
        tmp_path,
        SlowWhileOneIsMissing(0.3),
        OnceOnly(rank, hook="on_train_batch_end", batch=3),  # step 33, while an exchange is in flight
        lost=(),
        strategy=surviving(2, restarts=1, **RECIPE),
        module=Module(WITHOUT_MOMENTUM[optimizer]),
        train=DataLoader(regression(480), 4),
        max_epochs=12,
    )
    assert [each["incarnation"] for each in seen] == [int(other == rank) for other in range(4)]
    for each in seen:
        assert sorted(each["members"][-1]) == [0, 1, 2, 3]
        torch.testing.assert_close(each["state"], seen[0]["state"], rtol=0, atol=0)
    losses = seen[1]["losses"]
    assert losses[-1] < 0.01 * losses[0]
