"""Which programs are of a known kind, so that their batches are load-balanced without `load_balancing=True`."""

import functools
import re
from contextlib import nullcontext

import lightning.pytorch as pl
import pytest
import torch
from helpers.beside_ddp import Program, run
from helpers.schemes import strategy_of
from helpers.slow_ranks import steps_lasting
from lightning.pytorch import callbacks as known
from torch import nn

from lightning_gossip import GossipMonitor
from lightning_gossip.trainer.load_balancing.script_analysis import analyze


class Plain(pl.LightningModule):
    def __init__(self, layer=None):
        super().__init__()
        self.layer, self.outputs = nn.Sequential(nn.BatchNorm1d(1), layer or nn.Linear(1, 1)), []

    def loss(self, batch):
        return self.layer(batch).sum() / self.trainer.world_size * self.current_epoch

    def training_step(self, batch, batch_idx):
        del batch_idx
        self.log("loss", loss := self.loss(batch), sync_dist=True)
        self.outputs.append(loss.detach())
        return loss

    def validation_step(self, batch, batch_idx):
        return batch_idx, self.global_step


def module_with(*mixins, **members):
    return type("Module", (*mixins, Plain), members)()


def with_attributes(owner, **attributes):
    vars(owner).update(attributes)
    return owner


def weight_at(module):
    return module.trainer.global_step


def forwards(step):
    @functools.wraps(step)
    def wrapper(*args, **kwargs):
        return step(*args, **kwargs)

    return wrapper


def reads_index(self, batch, i):
    return sum(i * each for each in batch)


class Mixin:
    def on_after_backward(self):
        pass


class Counts(nn.Module):
    def forward(self, x):
        self.calls += 1
        return x


class Annealer:
    def value(self, module):
        return weight_at(module)


class Saves(known.ModelCheckpoint):
    def on_train_batch_end(self, *args):
        pass


class Names(known.ModelCheckpoint):
    def format_checkpoint_name(self, *args, **kwargs):
        return "name"


MODULES = {
    "plain": (Plain, ""),
    "autocast": (lambda: module_with(training_step=torch.autocast("cpu")(Plain.training_step)), ""),
    "another name": (lambda: module_with(training_step=reads_index), r"analysis.py:\d+ reads `i`"),
    "decorated": (lambda: module_with(training_step=torch.enable_grad()(reads_index)), "reads `i`"),
    "own decorator": (lambda: module_with(training_step=forwards(reads_index)), "reads `args`"),
    "star": (lambda: module_with(training_step=lambda self, *args: args[1]), "reads `args`"),
    "iterator": (lambda: module_with(training_step=lambda self, dataloader_iter: next(dataloader_iter)), "_iter`"),
    "instance": (lambda: with_attributes(Plain(), training_step=lambda batch, k: k), "reads `k`"),
    "partial": (lambda: with_attributes(Plain(), training_step=functools.partial(reads_index, 0)), "is a `partial`"),
    "function": (lambda: module_with(loss=lambda self, batch: weight_at(self)), "reads `global_step`"),
    "property": (lambda: module_with(loss=property(weight_at)), "reads `global_step`"),
    "object": (lambda: module_with(beta=Annealer(), loss=lambda self, _: self.beta.value(self)), "`global_step`"),
    "getattr": (lambda: module_with(loss=lambda self, _: getattr(self, "global_step", 0)), "reads `global_step`"),
    "collective": (lambda: module_with(loss=lambda self, batch: self.all_gather(batch)), "reads `all_gather`"),
    "layer": (lambda: Plain(Counts()), "updates `self.calls`"),
    "mixin": (lambda: module_with(Mixin), "`Module` has `on_after_backward`"),
    "instance hook": (lambda: with_attributes(Plain(), on_train_batch_end=print), "has `on_train_batch_end`"),
    "manual": (lambda: module_with(automatic_optimization=False), "manual"),
}

CALLBACKS = {
    "known": (lambda: [known.Timer(), known.EarlyStopping("x"), known.LearningRateMonitor(), GossipMonitor()], ""),
    "subclass": (lambda: [Names(), known.TQDMProgressBar()], ""),
    "subclass with a hook": (lambda: [Saves()], "`Saves` has `on_train_batch_end`"),
    "lambda": (lambda: [known.LambdaCallback(on_train_batch_start=print)], "has `on_train_batch_start`"),
    "finder": (lambda: [known.LearningRateFinder()], "`LearningRateFinder`"),
}


def check(module, callbacks, expected):
    trainer = pl.Trainer(accelerator="cpu", logger=False, callbacks=callbacks)
    trainer.strategy.connect(module)
    doubt = analyze(trainer).doubt()
    assert re.search(expected, doubt) if expected else doubt == "", doubt


@pytest.mark.parametrize("name", MODULES)
def test_a_module_that_may_count_steps_is_found(name):
    check(MODULES[name][0](), [], MODULES[name][1])


@pytest.mark.parametrize("name", CALLBACKS)
def test_a_callback_that_may_count_steps_is_found(name):
    check(Plain(), CALLBACKS[name][0](), CALLBACKS[name][1])


@pytest.mark.long
def test_a_compiled_step_is_read_through():
    check(module_with(training_step=torch.compile(reads_index, backend="eager")), [], "reads `i`")
    module = Plain()
    check(with_attributes(module, training_step=torch.compile(module.training_step, backend="eager")), [], "")


class HookOnOneRank(Program):
    def setup(self, stage):
        if self.global_rank == 1:
            self.on_after_backward = lambda: None


class PlateauAfterTheEstimate(Program):
    """`estimated_stepping_batches` loads the data before the scheduler exists."""

    def configure_optimizers(self):
        (optimizer,), _ = super().configure_optimizers()
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
        return [optimizer], [{"scheduler": plateau, "interval": "step", "monitor": "loss"}]


@pytest.mark.forks
@pytest.mark.long
@pytest.mark.parametrize("program", [Program, HookOnOneRank, PlateauAfterTheEstimate])
def test_all_ranks_decide_alike(tmp_path, program):
    with steps_lasting(3, 1) if program is Program else nullcontext():
        slow, fast = run(tmp_path / "run", program((0.012, 0.002)), strategy_of("local sgd, auto"))
    assert len(slow["rows"]) < len(fast["rows"]) if program is Program else len(slow["rows"]) == len(fast["rows"])
