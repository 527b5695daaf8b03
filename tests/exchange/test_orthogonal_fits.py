"""`orthogonalize` with a Trainer on forked ranks."""

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from helpers.faulty_fits import OnceOnly, Pace
from helpers.forked_fit import fit, recorded
from helpers.orthogonal_reference import LR, correction, initial, replay, target
from helpers.schemes import strategy_of
from helpers.waiting import LOST_AFTER
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader

pytestmark = pytest.mark.forks

EPOCHS, STEPS = 3, 13


class Distance(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.tensor(initial()))

    def forward(self, goal):
        return (self.weight - goal).square().sum() / 2


class Quadratic(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.distance = Distance()

    def training_step(self, batch, batch_idx):
        replica = self.global_rank // self.trainer.strategy.options.replica_size
        return self.distance(torch.tensor(target(replica, self.global_step + 1)))

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", self.distance(0), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), LR)


class Sharded(Quadratic):
    def configure_model(self):
        from torch.distributed.fsdp import fully_shard

        fully_shard(self.distance, mesh=self.device_mesh["member"])


def train(folder, module, strategy, devices=2, steps=STEPS, callbacks=(), **options):
    """Return the weight in the last checkpoint, and what the ranks recorded."""
    saves = ModelCheckpoint(folder, "{epoch}", save_top_k=-1, enable_version_counter=False)
    options |= {"train": DataLoader(torch.ones(devices * steps)), "val": DataLoader(torch.ones(devices))}
    options |= {"callbacks": [saves, *callbacks], "enable_checkpointing": True, "logger": CSVLogger(folder)}
    ranks = fit(folder, module, strategy, devices=devices, max_epochs=EPOCHS, **options)
    last = folder / f"epoch={EPOCHS - 1}.ckpt"
    weight = torch.load(last, weights_only=True)["state_dict"]["distance.weight"]
    last.unlink()
    return weight, ranks


@pytest.mark.cases("local sgd")
@pytest.mark.parametrize(
    ("scheme", "module", "size"),
    [
        pytest.param("elastic", Quadratic, 1, id="elastic"),
        pytest.param("pull", Quadratic, 1, id="pull"),
        pytest.param("local sgd", Quadratic, 1, id="local sgd"),
        pytest.param("elastic", Quadratic, 2, id="ddp"),
        pytest.param("local sgd", Sharded, 2, id="fsdp"),
    ],
)
def test_a_fit_equals_the_replay_and_resumes_exactly(tmp_path, scheme, module, size):
    def weight(**options):
        strategy = strategy_of(scheme, period=8, delay=3, orthogonalize=True, replica_size=size)
        return train(tmp_path, module(), strategy, 2 * size, **options)[0]

    expected = replay(EPOCHS * STEPS, 8, 3, gain=2 * 2**0.5, shards=2 if module is Sharded else 1).mean(axis=0)
    np.testing.assert_allclose(found := weight(), expected, atol=1e-11)
    assert torch.equal(weight(ckpt_path=tmp_path / "epoch=1.ckpt"), found)


class Masked(Quadratic):
    """Like the forbidden transitions of a CRF, some weights have a huge value, and no gradient."""

    MASK = torch.tensor(initial() > 0.5)

    def __init__(self, value, step):
        super().__init__()
        self.value, self.step = value, step
        if not step:
            self.distance.weight.data[self.MASK] = value

    def training_step(self, batch, batch_idx):
        goal = torch.tensor(target(self.global_rank, self.global_step + 1))
        return (self.distance.weight - goal)[~self.MASK].square().sum() / 2

    def on_train_batch_end(self, *args):
        if self.global_step == self.step:
            self.distance.weight.data[self.MASK] = self.value

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), LR)


@pytest.mark.cases("elastic-0")
@pytest.mark.parametrize("step", [0, 5])
@pytest.mark.parametrize("scheme", ["elastic", "local sgd"])
def test_the_value_of_a_mask_does_not_reach_the_other_weights(tmp_path, scheme, step):
    """The mask is set at the start or by a hook, and then decays."""

    def others(value, **options):
        strategy = strategy_of(scheme, period=8, orthogonalize=True)
        return train(tmp_path, Masked(value, step), strategy, **options)[0][~Masked.MASK]

    expected = others(-1e4)
    assert torch.equal(others(-1e9), expected)
    assert torch.equal(others(-1e9, ckpt_path=tmp_path / "epoch=1.ckpt"), expected)
    assert not torch.equal(expected, torch.tensor(initial())[~Masked.MASK])


class Slope(Quadratic):
    """All ranks have the same constant gradient, and record the change of their weight in each step."""

    def training_step(self, batch, batch_idx):
        self.before = self.distance.weight.detach().clone(), self.trainer.strategy.exchange.stats.exchanges
        return -(self.distance.weight * torch.tensor(target(0, 1))).sum()

    def on_train_batch_end(self, *args):
        strategy, (weight, exchanges) = self.trainer.strategy, self.before
        if strategy.exchange.stats.exchanges == exchanges:
            recorded(self).setdefault("changes", {})[strategy.step] = self.distance.weight.detach() - weight
        recorded(self)["exchanges"] = exchanges


def check_corrections(rank):
    """Compare the steps in which the rule was due after a whole interval, and no exchange was applied."""
    update, changes = LR * target(0, 1), rank["changes"]
    due = [step for step in changes if step % 16 == 15 and step >= min(changes) + 16]
    assert due
    assert rank["exchanges"]
    for step in due:
        np.testing.assert_allclose(changes[step], update + correction(16 * update, 3, step + 1), atol=1e-10)


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["local sgd, auto", "diloco, auto"])
def test_an_adaptive_sync_interval_keeps_its_moves_out_of_the_update(tmp_path, scheme):
    strategy = strategy_of(scheme, wire_dtype="auto", load_balancing=False, orthogonalize=3)
    for rank in train(tmp_path, Slope(), strategy, steps=70, callbacks=[Pace(0.01)])[1]:
        check_corrections(rank)


class Pushed(Slope):
    """Each worker has its own constant gradient. All wait for their answers, so that they push equally often."""

    def training_step(self, batch, batch_idx):
        return -(self.distance.weight * torch.tensor(target(self.global_rank, 1))).sum()

    def on_train_batch_end(self, *args):
        self.trainer.strategy.exchange.discard()
        self.trainer.strategy.barrier()


def test_downpour_pushes_orthogonalized_updates_and_keeps_pulls_out_of_them(tmp_path):
    """The gradients are constant, so each worker's updates are known. The order of the pushes shifts the shares."""
    updates = [LR * target(rank, 1) for rank in range(2)]
    corrections = [sum(correction(5 * update, 3, step) for step in range(5, 61, 5)) for update in updates]
    parts = np.stack([*updates, *corrections]).reshape(4, -1).T
    for checkpoint in (None, tmp_path / "epoch=1.ckpt"):
        strategy = strategy_of("downpour", n_push=5, n_pull=5, reduction="mean", load_balancing=False, orthogonalize=3)
        weight, _ = train(tmp_path, Pushed(), strategy, steps=20, ckpt_path=checkpoint)
        factors, residual, *_ = np.linalg.lstsq(parts, (weight.numpy() - initial()).ravel())
        assert residual < 1e-18
        np.testing.assert_allclose(factors, [30, 30, 0.5, 0.5], rtol=0.2)


class SlowUntilRejoined(Pace):
    def on_train_batch_start(self, trainer, *args):
        if not trainer.strategy.joined and trainer.global_rank == 0:
            super().on_train_batch_start()


@pytest.mark.long
@pytest.mark.faults
def test_a_rank_that_rejoins_applies_the_rule(tmp_path):
    options = {"min_replicas": 1, "restarts": 1, "lost_after": LOST_AFTER}
    callbacks = [SlowUntilRejoined(0.3), OnceOnly(1, hook="on_train_batch_end", epoch=0, batch=2)]
    strategy = strategy_of("local sgd", period=8, overlap=True, orthogonalize=3, **options)
    survivor, rejoined = train(tmp_path, Slope(), strategy, steps=70, callbacks=callbacks)[1]
    assert min(rejoined["changes"]) > 1
    check_corrections(survivor)
    check_corrections(rejoined)
