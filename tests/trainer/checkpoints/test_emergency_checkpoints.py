"""When a fit ends early, each node saves its own replica, and any node can lead the run that resumes from it."""

import os
import shutil
import signal
from datetime import timedelta
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from helpers.failing_fits import preempt_at_once
from helpers.forked_fit import Linear, fit, regression
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MeanMetric

pytestmark = [pytest.mark.forks, pytest.mark.faults]

SAMPLES, STEPS = 46, 6  # of an epoch on two ranks


class Scheduled(Linear):
    def __init__(self):
        super().__init__()
        self.mean, self.first, self.samples = MeanMetric(), None, []

    def on_train_start(self):
        self.first = self.global_step

    def training_step(self, batch, batch_idx):
        self.samples.append((self.current_epoch, batch[2].tolist()))
        self.log("loss", loss := super().training_step(batch[:2], batch_idx), sync_dist=True, prog_bar=True)
        self.mean(loss.detach())
        self.log("mean", self.mean, on_step=False, on_epoch=True)
        return loss

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": "step"}]


def fail(*_):
    raise ValueError("planted")


def send(number):
    return lambda trainer: os.kill(os.getpid(), number)


def at(step, action, hook="on_train_batch_end", ranks=(0,)):
    def call(self, trainer, *_, **__):
        if trainer.global_step >= step and trainer.global_rank in ranks:
            action(trainer)

    return type("Fault", (pl.Callback,), {hook: call})()


def train(folder, disks, *callbacks, scheme="elastic", options=(), ckpt_path="last", saving=(), **settings):
    def body(rank):
        pl.seed_everything(0, verbose=False)
        saver = ModelCheckpoint(**{"dirpath": "saved", "save_last": True} | dict(saving))
        trainer = pl.Trainer(
            accelerator="cpu",
            devices=len(disks) // len(set(disks)),
            num_nodes=len(set(disks)),
            strategy=strategy_of(scheme, start_method="popen", **dict(options)),
            logger=CSVLogger(os.getcwd()),
            callbacks=[*callbacks, saver],
            enable_model_summary=False,
            **{"max_epochs": 3} | settings,
        )
        data = DataLoader(TensorDataset(*regression(SAMPLES).tensors, torch.arange(SAMPLES)), 4, shuffle=True)
        trainer.fit(module := Scheduled(), data, DataLoader(regression(16), 4), ckpt_path=ckpt_path)
        counts = trainer.global_step, trainer.lr_scheduler_configs[0].scheduler.last_epoch, trainer.current_epoch
        return {"first": module.first, "counts": counts, "samples": module.samples, "state": module.state_dict()}

    return run_nodes(folder, disks, body)


def emergency_in(folder):
    [path] = folder.rglob("*emergency*")
    return path, torch.load(path, weights_only=True)["global_step"]


@pytest.mark.cases("preempted")
@pytest.mark.parametrize(
    ("scheme", "options", "fault"),
    [
        pytest.param("local sgd, auto", {"min_replicas": 1}, at(8, send(signal.SIGTERM), ranks=(0, 1)), id="preempted"),
        pytest.param("elastic", {}, at(8, send(signal.SIGKILL)), id="killed"),
        pytest.param("diloco", {"min_replicas": 2}, at(8, fail), id="too few replicas"),
        pytest.param("local sgd, delay", {}, at(8, send(signal.SIGINT)), id="interrupted"),
        pytest.param("local sgd, auto", {"load_balancing": True}, at(8, fail), id="load balancing"),
        pytest.param("asynchronous", {}, at(8, fail), id="asynchronous"),
        pytest.param("downpour", {}, at(8, fail), id="downpour"),
    ],
)
def test_node_1_leads_the_next_run_after_node_0_is_lost(tmp_path, scheme, options, fault):
    settings = {"scheme": scheme, "options": options, "saving": {"save_on_exception": True}}
    train(tmp_path, "ab", fault, **settings)
    shutil.rmtree(tmp_path / "a")
    path, step = emergency_in(tmp_path / "b/saved")
    assert STEPS <= step <= 2 * STEPS  # some schemes let rank 1 lag or run ahead within the epoch
    assert f"ckpt_path={str(path)!r}" in logs_of(tmp_path, 1)
    assert path.name.startswith("last-") == ("planted" not in logs_of(tmp_path, 1))
    for rank in train(tmp_path, "bc", ckpt_path="last" if path.name.startswith("last-") else path, **settings):
        assert (rank["first"], rank["counts"]) == (step, (18, 18, 3))


def test_save_on_exception_works_with_min_replicas(tmp_path):
    fault, saving = at(3, send(signal.SIGTERM), ranks=(0, 1)), {"save_on_exception": True}
    train(tmp_path, "ab", fault, scheme="local sgd, auto", options={"min_replicas": 1}, saving=saving)
    assert torch.load(tmp_path / "a/saved/last.ckpt", weights_only=True)["global_step"] == 3


@pytest.mark.long
@pytest.mark.parametrize(("scheme", "step"), [("elastic", 8), ("local sgd, auto", 8), ("local sgd, auto", 11)])
def test_two_nodes_continue_with_the_samples_that_are_left(tmp_path, scheme, step):
    unbroken = train(tmp_path, "xy", scheme=scheme)
    train(tmp_path, "ab", at(step, fail, "on_before_backward", ranks=(1,)), scheme=scheme)
    resumed = train(tmp_path, "bc", scheme=scheme, ckpt_path=emergency_in(tmp_path / "b")[0])
    assert [rank["samples"] for rank in resumed] == [rank["samples"][step:] for rank in unbroken]


@pytest.mark.long
def test_ranks_that_the_trainer_forks_save_too(tmp_path):
    with pytest.raises(Exception, match=r"planted|rank 0"):
        fit(
            tmp_path, Linear(), strategy_of("elastic"), callbacks=[at(3, fail)], enable_checkpointing=True, max_epochs=1
        )
    assert emergency_in(tmp_path / "checkpoints")[1] in (3, 4)


def fail_in_exchange(trainer):
    trainer.strategy.exchange.end_step = fail


POINTS = {
    "first step": (6, fail, "on_before_backward"),
    "step": (8, fail, "on_before_backward"),
    "last step": (11, fail, "on_before_backward"),
    "exchange": (8, fail_in_exchange, "on_before_backward"),
    "last exchange": (11, fail_in_exchange, "on_before_backward"),
    "batch end": (9, fail, "on_train_batch_end"),
    "last batch end": (12, fail, "on_train_batch_end"),
    "between batches": (8, preempt_at_once, "on_train_batch_end"),
    "validation": (9, fail, "on_validation_batch_start"),
    "last validation": (12, fail, "on_validation_batch_start"),
    "epoch end": (12, fail, "on_train_epoch_end"),
    "epoch start": (12, fail, "on_train_epoch_start"),
}


@pytest.mark.cases("exchange-epochs")
@pytest.mark.parametrize("length", [{}, {"max_epochs": -1, "max_steps": 17}], ids=["epochs", "steps"])
@pytest.mark.parametrize("point", POINTS)
def test_a_single_replica_resumes_exactly_from_any_point_of_the_loop(tmp_path, point, length):
    settings = {"limit_train_batches": STEPS, "val_check_interval": 3} | length
    [unbroken] = train(tmp_path, "x", **settings)
    train(tmp_path, "a", at(*POINTS[point]), **settings)
    path, step = emergency_in(tmp_path / "a")
    assert step == POINTS[point][0] + ("exchange" in point)
    [resumed] = train(tmp_path, "a", ckpt_path=path, **settings)
    assert resumed["samples"] == unbroken["samples"][step:]
    assert resumed["counts"] == unbroken["counts"]
    torch.testing.assert_close(resumed["state"], unbroken["state"], rtol=0, atol=0)


@pytest.mark.long
def test_a_node_saves_one_file_and_changes_no_other(tmp_path):
    train(tmp_path, "aa", max_epochs=1, saving={"monitor": "val_loss"})
    for _ in range(2):  # the second run also keeps the emergency checkpoint of the first
        before = {path: path.read_bytes() for path in tmp_path.glob("a/saved/**/*.*pt")}
        train(tmp_path, "aa", at(8, fail), saving={"monitor": "val_loss"})
        assert {path: path.read_bytes() for path in before} == before
        assert len(list(tmp_path.glob("a/saved/**/*.*pt"))) == len(before) + 1
    assert "last.ckpt at step 6, but the node of rank 0 has a newer checkpoint" in logs_of(tmp_path, 0)


def test_last_is_the_newest_checkpoint_of_the_run_on_any_node(tmp_path):
    train(tmp_path, "ab", at(8, send(signal.SIGKILL)), options={"overlap": True})  # its broken link shows the loss
    _, step = emergency_in(tmp_path / "b")
    assert step > STEPS
    assert [rank["first"] for rank in train(tmp_path, "ab")] == [step, step]
    assert "has a newer checkpoint" not in logs_of(tmp_path, 0)


@pytest.mark.long
def test_last_prefers_the_second_nodes_file_of_the_same_name(tmp_path):
    train(tmp_path, "ab", max_epochs=1)
    shutil.copytree(tmp_path / "a", tmp_path / "earlier")
    train(tmp_path, "ab", max_epochs=2)
    assert [rank["first"] for rank in train(tmp_path, ["earlier", "a"])] == [2 * STEPS] * 2


@pytest.mark.long
@pytest.mark.parametrize("start", [None, "saved/epoch=0-step=6.ckpt"], ids=["another run", "an earlier checkpoint"])
def test_an_abandoned_checkpoint_on_another_node_gets_a_warning_and_can_be_named(tmp_path, start):
    train(tmp_path, "ab", at(16, send(signal.SIGKILL)), options={"overlap": True}, saving={"save_top_k": -1})
    path, step = emergency_in(tmp_path / "b")
    train(tmp_path, "a", ckpt_path=start, max_steps=10)
    assert [rank["first"] for rank in train(tmp_path, "ab", max_steps=11)] == [10, 10]
    assert f"rank 1 has a newer checkpoint: {path} at step {step}" in logs_of(tmp_path, 0)
    assert [rank["first"] for rank in train(tmp_path, "ab", ckpt_path=Path("saved", path.name))] == [step, step]


@pytest.mark.long
def test_last_prefers_a_checkpoint_with_the_servers_state(tmp_path):
    settings = {"scheme": "downpour, adagrad"}
    soon = {"timeout": timedelta(seconds=10)}  # not a hang guard
    train(tmp_path, "ab", at(8, send(signal.SIGKILL)), options=soon, **settings)
    path, step = emergency_in(tmp_path / "b")
    assert step > STEPS
    path.rename(path.with_name(f"last-{path.name}"))  # its name on a node that cannot see the regular one
    assert [rank["first"] for rank in train(tmp_path, "ab", **settings)] == [STEPS, STEPS]


@pytest.mark.long
def test_the_default_directory_is_that_of_the_node_and_a_failing_hook_does_not_prevent_the_checkpoint(tmp_path):
    train(tmp_path, "ab", at(3, fail), at(0, fail, "on_exception", ranks=(1,)), saving={"dirpath": None})
    for disk in "ab":
        assert emergency_in(tmp_path / disk)[0].parent == tmp_path / disk / "lightning_logs/version_0/checkpoints"


@pytest.mark.long
def test_a_node_that_cannot_create_the_directory_of_rank_0_uses_its_own(tmp_path):
    class InHome(pl.Callback):
        def setup(self, trainer, *_, **__):
            if trainer.is_global_zero:
                trainer.checkpoint_callback.dirpath = "/proc/self/cwd/home/saved"

    (tmp_path / "b").mkdir()
    (tmp_path / "b/home").touch()  # stands for a missing permission, which would not stop root
    unbroken = train(tmp_path, "xy", max_epochs=2)
    assert None not in train(tmp_path, "ab", InHome(), max_epochs=1)
    assert list(tmp_path.glob("b/saved/last.ckpt.replicas/*/rank_1.pt"))
    resumed = train(tmp_path, "ab", InHome(), max_epochs=2, ckpt_path="/proc/self/cwd/home/saved/last.ckpt")
    assert resumed[1]["first"] == STEPS
    torch.testing.assert_close(resumed[1]["state"], unbroken[1]["state"], rtol=0, atol=0)


def diverge(trainer):
    trainer.lightning_module.layer.weight.data.fill_(torch.nan)
    fail()


@pytest.mark.long
@pytest.mark.parametrize(
    ("callbacks", "saving", "message"),
    [
        ([at(3, diverge)], {}, "NaN or infinite"),
        ([at(3, fail), at(0, lambda _: 1 / 0, "on_save_checkpoint")], {}, "was saved: ZeroDivisionError"),
        ([at(3, fail)], {"save_top_k": 0, "save_last": False}, "planted"),
    ],
    ids=["diverged", "cannot save", "checkpointing off"],
)
def test_without_a_checkpoint_the_cause_stays_the_last_error(tmp_path, callbacks, saving, message):
    train(tmp_path, "a", *callbacks, saving=saving)
    assert not list(tmp_path.rglob("*emergency*"))
    assert message in logs_of(tmp_path, 0)
    assert logs_of(tmp_path, 0).endswith("ValueError: planted\n")
