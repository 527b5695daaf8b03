"""What scripts that were written for DDP do, and what they get instead."""

import copy
import pickle
from contextlib import nullcontext

import lightning.pytorch as pl
import pytest
import torch
from helpers.failing_fits import STEPS, Normalized, at
from helpers.forked_fit import Linear, fit, regression
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.plugins import LayerSync
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.trainer.connectors import accelerator_connector
from lightning.pytorch.utilities.exceptions import MisconfigurationException
from torch.utils.data import DataLoader

from lightning_gossip import NotFinite, RunStopped


class AccumulatesByHand(Linear):
    def __init__(self, avoids_sync):
        super().__init__()
        self.automatic_optimization, self.avoids_sync = False, avoids_sync

    def training_step(self, batch, batch_idx):
        skips = self.avoids_sync and isinstance(self.trainer.strategy, DDPStrategy) and batch_idx % 2 == 0
        with self.trainer.model.no_sync() if skips else nullcontext():
            self.manual_backward(super().training_step(batch, batch_idx))
        if batch_idx % 2:
            self.optimizers().step()
            self.optimizers().zero_grad()

    def on_train_end(self):
        assert b"lightning_gossip" not in pickle.dumps(vars(self).get("no_sync"))

    def on_fit_end(self):
        assert "no_sync" not in vars(self)


@pytest.mark.forks
@pytest.mark.cases("1")
@pytest.mark.parametrize("size", [1, 2])
def test_no_sync_does_not_change_the_result(tmp_path, size):
    def train(avoids_sync):
        torch.manual_seed(0)
        strategy = strategy_of("local sgd", replica_size=size, wire_dtype=None)
        return fit(tmp_path, AccumulatesByHand(avoids_sync), strategy, devices=2 * size, max_epochs=1)[0]["state"]

    torch.testing.assert_close(train(True), train(False))


class OwnLayerSync(LayerSync):
    def apply(self, model):
        return model

    revert = apply


@pytest.mark.forks
@pytest.mark.cases("BatchNorm")
@pytest.mark.parametrize(
    ("module", "flags"),
    [(Normalized, {"sync_batchnorm": True}), (Linear, {"plugins": [OwnLayerSync()]})],
    ids=["BatchNorm", "plugin"],
)
def test_layers_are_not_synchronized_across_replicas(tmp_path, module, flags):
    with pytest.raises(Exception, match=r"(?s)MisconfigurationException: .*sync_batchnorm=True"):
        fit(tmp_path, module(), strategy_of("elastic"), max_epochs=1, **flags)


@pytest.mark.forks
@pytest.mark.parametrize(
    ("module", "devices", "call"),
    [(Linear, 2, "fit"), (Normalized, 1, "fit"), (Normalized, 2, "test")],
    ids=["no BatchNorm", "one device", "test"],
)
def test_sync_batchnorm_runs_if_it_has_nothing_to_synchronize(tmp_path, module, devices, call):
    trainer = pl.Trainer(
        accelerator="cpu", devices=devices, strategy=strategy_of("elastic"), sync_batchnorm=True, max_epochs=1,
        barebones=True,
    )  # fmt: skip
    model = module()
    before = copy.deepcopy(model.state_dict())
    results = getattr(trainer, call)(model, DataLoader(regression(), 4))
    if call == "fit":
        assert not any(torch.equal(value, before[name]) for name, value in model.state_dict().items())
    else:
        assert len(results) == 1


@pytest.mark.forks
@pytest.mark.faults
@pytest.mark.cases("elastic-ranks0")
@pytest.mark.parametrize("ranks", [(1,), (0, 1)])
@pytest.mark.parametrize("scheme", ["elastic", "asynchronous", "local sgd", "diloco, auto", "downpour"])
def test_a_script_that_follows_the_advice_tests_its_best_checkpoint_after_nan(tmp_path, scheme, ranks):
    def spoil(trainer):
        trainer.lightning_module.layer.weight.grad.fill_(torch.nan)

    def body(rank):
        saver = ModelCheckpoint("saved", monitor="val_loss")
        trainer = pl.Trainer(
            accelerator="cpu",
            devices=1,
            num_nodes=2,
            strategy=strategy_of(scheme, start_method="popen", load_balancing=False),
            callbacks=[at(STEPS + 2, spoil, "on_after_backward", ranks), EarlyStopping("val_loss"), saver],
            max_epochs=3,
            logger=False,
            enable_progress_bar=False,
        )
        model, held_out = Linear(), DataLoader(regression(24), 4)
        with pytest.raises((NotFinite, RunStopped), match=r"EarlyStopping.*catch `NotFinite` and `RunStopped`"):
            trainer.fit(model, DataLoader(regression(8 * STEPS), 4), held_out)
        [result] = trainer.test(model, held_out, ckpt_path="best", verbose=False)
        return result["test_loss"], float(saver.best_model_score)

    results = run_nodes(tmp_path, "ab", body)
    assert None not in results, logs_of(tmp_path, results.index(None))
    losses, scores = zip(*results, strict=True)
    assert sum(losses) / 2 == pytest.approx(scores[0])


@pytest.mark.linux
@pytest.mark.parametrize("strategy", ["diloco_spawn", "gossip_spawn"])
def test_an_interactive_interpreter_is_told_our_start_method(monkeypatch, strategy):
    monkeypatch.setattr(accelerator_connector, "_IS_INTERACTIVE", True)
    with pytest.raises(MisconfigurationException, match="start_method='fork'") as raised:
        pl.Trainer(accelerator="cpu", devices=2, strategy=strategy)
    assert "ddp_notebook" not in str(raised.value)


def test_an_interactive_interpreter_without_fork_gets_an_error(monkeypatch):
    monkeypatch.setattr(accelerator_connector, "_IS_INTERACTIVE", True)
    monkeypatch.setattr("lightning_gossip.host.systems.WINDOWS", True)
    with pytest.raises(MisconfigurationException, match=r"does not work in a notebook.*Windows has no fork"):
        pl.Trainer(accelerator="cpu", devices=2, strategy="gossip")


@pytest.mark.linux
def test_an_interactive_interpreter_accepts_that_start_method(monkeypatch):
    monkeypatch.setattr(accelerator_connector, "_IS_INTERACTIVE", True)
    trainer = pl.Trainer(accelerator="cpu", devices=2, strategy=strategy_of("diloco", start_method="fork"))
    assert trainer.strategy.launcher.is_interactive_compatible
