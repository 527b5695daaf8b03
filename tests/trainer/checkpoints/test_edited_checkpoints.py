"""The checkpoint decides: what a script has changed in it is what all ranks start from."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit
from helpers.schemes import strategy_of
from helpers.waiting import SOON
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO

from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.formats import FORMAT

pytestmark = pytest.mark.forks


class Begins(Recorder):
    def on_train_start(self, trainer, module):
        self.seen["begun"] = module.layer.weight.detach().clone()
        self.seen["lr"] = trainer.optimizers[0].param_groups[0]["lr"]
        self.seen["momentum"] = (
            trainer.optimizers[0].state.get(module.layer.weight, {}).get("exp_avg", torch.zeros(0)).clone()
        )


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_gossip.trainer.checkpoints.saving.rank_zero_warn", (tmp_path / "warned").write_text)

    def run(name="elastic", ckpt_path=None, **options):
        saver = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
        options |= {"max_epochs": 2 if ckpt_path else 1, "enable_checkpointing": True, "ckpt_path": ckpt_path}
        return fit(tmp_path, Linear(), strategy_of(name), recorder=Begins(tmp_path), callbacks=[saver], **options)

    return run


def as_of_0_11(file):
    """Remove what that release did not write."""
    saved = torch.load(file)
    saved[KEY] = {name: value for name, value in saved[KEY].items() if name not in ("format", "content")}
    with file.open("wb") as opened:
        torch.save(saved, opened)


def lower_lr(saved):
    saved["optimizer_states"][0]["param_groups"][0]["lr"] = 0.001


def replace_weight(saved):
    saved["state_dict"]["layer.weight"][0, 1] = 7.0


@pytest.mark.cases("elastic-lower_lr-now", "diloco-replace_weight-now", "elastic-replace_weight-0.11")
@pytest.mark.parametrize("release", ["now", "0.11"])
@pytest.mark.parametrize("edit", [lower_lr, replace_weight])
@pytest.mark.parametrize("name", ["elastic", "local sgd", "diloco", "downpour"])
def test_all_ranks_start_from_an_edited_checkpoint(tmp_path, train, name, edit, release):
    train(name)
    if release == "0.11":
        as_of_0_11(tmp_path / "epoch=0.ckpt")
    edit(saved := torch.load(tmp_path / "epoch=0.ckpt"))
    torch.save(saved, tmp_path / "edited.ckpt")
    for rank in train(name, tmp_path / "edited.ckpt"):
        assert torch.equal(rank["begun"], saved["state_dict"]["layer.weight"])
        assert rank["lr"] == saved["optimizer_states"][0]["param_groups"][0]["lr"]
    weight = "state_dict/layer.weight" if release == "now" else "no record of the weights"
    assert ("optimizer_states/0/param_groups" if edit is lower_lr else weight) in (tmp_path / "warned").read_text()


class Converts(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        if "state_dict" in checkpoint:  # else these are the weights that a forked rank returns
            state = {name: value.float() for name, value in checkpoint["state_dict"].items()}
            checkpoint = checkpoint | {"state_dict": state, "writer": "mine"}
        super().save_checkpoint(checkpoint, path, storage_options)


def save_again(source, target):
    torch.save(torch.load(source), target)


@pytest.mark.cases("saved again", "converted")
@pytest.mark.parametrize(
    ("copy", "plugins"),
    [(save_again, list), (shutil.copy, lambda: [Converts()]), (shutil.copy, lambda: [AsyncCheckpointIO()])],
    ids=["saved again", "converted", "written later"],
)
def test_a_checkpoint_that_nobody_has_edited_resumes_its_replicas(tmp_path, train, copy, plugins):
    train(plugins=plugins())
    copy(tmp_path / "epoch=0.ckpt", tmp_path / "copy.ckpt")
    first, second = train(ckpt_path=tmp_path / "copy.ckpt", plugins=plugins())
    assert not torch.equal(first["momentum"], second["momentum"])
    assert not (tmp_path / "warned").exists()


class InParts(TorchCheckpointIO):
    """Uses a pool of threads, as a client of an object store does. An interpreter that is ending starts none."""

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        if "state_dict" not in checkpoint:
            threading.main_thread().join(SOON / 10)  # it ends only if it does not wait for these weights
        with ThreadPoolExecutor() as pool:
            pool.submit(super().save_checkpoint, checkpoint, path, storage_options).result()


@pytest.mark.long
def test_a_forked_rank_ends_after_an_asynchronous_plugin_has_written_its_weights(tmp_path):
    first, _ = fit(
        tmp_path, module := Linear(), strategy_of("elastic"), max_epochs=1, plugins=[AsyncCheckpointIO(InParts())]
    )
    torch.testing.assert_close(module.state_dict(), first["state"], rtol=0, atol=0)


def cut_off(file):
    torch.save({"state_dict": {"weight": torch.zeros(999)}}, file)
    file.write_bytes(file.read_bytes()[:-100])


@pytest.mark.cases("empty", "tensor")
@pytest.mark.parametrize(
    ("write", "message"),
    [
        (Path.touch, "is not a checkpoint: the file is empty or incomplete"),
        (cut_off, "is not a checkpoint: the file is empty or incomplete"),
        (partial(torch.save, torch.zeros(3)), "is not a checkpoint: it contains a Tensor"),
        (partial(torch.save, {KEY: {"format": FORMAT + 1}}), f"has format {FORMAT + 1}"),
    ],
    ids=["empty", "cut off", "tensor", "newer"],
)
def test_a_file_that_is_no_checkpoint_is_named(tmp_path, train, write, message):
    write(tmp_path / "bad.ckpt")
    with pytest.raises(Exception, match=f"ValueError: .*bad.ckpt {message}|NewerFormat: .*bad.ckpt {message}"):
        train(ckpt_path=tmp_path / "bad.ckpt")
