"""Checkpoints on nodes that share no disk, and checkpoints that are moved, copied or written late."""

import os
import shutil
import signal
import time
from functools import partial
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from helpers.checkpoint_files import KEY, replica_of
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.schemes import strategy_of
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip.checkpointing.emergency import is_emergency
from lightning_gossip.trainer.checkpoints.files import AtomicCheckpointIO

pytestmark = [pytest.mark.forks, pytest.mark.skipif(not os.path.exists("/proc/self/cwd"), reason="needs Linux")]

SAVED = "/proc/self/cwd/saved"
"""One absolute path, which leads each process to its own folder."""

DILOCO = partial(strategy_of, "diloco", period=4, outer_warmup=0)
LOCAL_SGD = partial(strategy_of, "local sgd", period=4)
WITHOUT_PULLS = partial(strategy_of, "downpour", n_pull=1000)
"""After a last pull, a replica can equal the server's weights, depending on timing."""


class Wide(Linear):
    def __init__(self, width=64):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Sequential(nn.Linear(3, width), nn.Linear(width, width), nn.Linear(width, 1)).double()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.001)


class Begins(Recorder):
    def on_train_start(self, trainer, module):
        self.seen["first epoch"] = trainer.current_epoch


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that trains with each rank in the folder of its disk, where relative paths are its own."""
    on = {}
    implementation = pl.Trainer._fit_impl

    def on_disk(trainer, *arguments, **options):
        (disk := tmp_path / on["disks"][int(os.environ["LOCAL_RANK"])]).mkdir(exist_ok=True)
        os.chdir(disk)
        return implementation(trainer, *arguments, **options)

    monkeypatch.setattr(pl.Trainer, "_fit_impl", on_disk)
    monkeypatch.setattr("lightning_gossip.trainer.checkpoints.saving.rank_zero_warn", (tmp_path / "warned").write_text)

    def run(disks, epochs, ckpt_path=None, scheme=DILOCO, saving=(), module=None, callbacks=(), **trainer):
        on["disks"] = disks
        saver = ModelCheckpoint(**{"filename": "{epoch}", "save_last": True} | dict(saving))
        saver.dirpath = SAVED  # the constructor would resolve it
        strategy = scheme(evaluate="replica", timeout=TIMEOUT)
        options = {"max_epochs": epochs, "ckpt_path": ckpt_path, "enable_checkpointing": True, "devices": len(disks)}
        callbacks = [saver, *callbacks]
        return fit(
            tmp_path, module or Wide(), strategy, recorder=Begins(tmp_path), callbacks=callbacks, **options, **trainer
        )

    return run


def assert_continues(resumed, unbroken, epoch):
    assert [rank["first epoch"] for rank in resumed] == [epoch] * len(resumed)
    states = ([rank["state"] for rank in ranks] for ranks in (resumed, unbroken))
    torch.testing.assert_close(*states, rtol=0, atol=0)


def save_ids(disk):
    return {path.name for path in disk.glob("saved/*.replicas/*")}


def referred(disk):
    regular = [path for path in disk.glob("saved/*.ckpt") if not is_emergency(path)]
    return {torch.load(path, weights_only=True)[KEY]["save_id"] for path in regular}


@pytest.mark.long
@pytest.mark.parametrize(
    ("ckpt_path", "scheme"),
    [
        ("last", DILOCO),
        (f"{SAVED}/epoch=1.ckpt", LOCAL_SGD),
        ("last", partial(strategy_of, "elastic, delay", period=4, delay=3, min_replicas=1)),
    ],
    ids=["diloco", "local sgd", "elastic"],
)
def test_a_resume_on_own_disks_is_exact(tmp_path, train, ckpt_path, scheme):
    unbroken = train("xy", 3, scheme=scheme)
    train("ab", 2, scheme=scheme)
    assert not list((tmp_path / "b").rglob("*.ckpt"))
    assert_continues(train("ab", 3, ckpt_path, scheme), unbroken, 2)
    assert save_ids(tmp_path / "a") == save_ids(tmp_path / "b") == referred(tmp_path / "a")


@pytest.mark.long
def test_an_older_copy_on_the_second_machine_does_not_count(tmp_path, train):
    unbroken = train("ab", 3, saving={"save_top_k": -1})
    shutil.copy(tmp_path / "a/saved/epoch=0.ckpt", tmp_path / "b/saved/epoch=1.ckpt")
    assert_continues(train("ab", 3, "saved/epoch=1.ckpt"), unbroken, 2)


def test_a_machine_with_an_empty_disk_resumes_from_the_consensus(tmp_path, train):
    train("ab", 1)
    assert [rank["first epoch"] for rank in train("ac", 2, "last")] == [1, 1]
    assert "rank_1.pt is missing" in (tmp_path / "warned").read_text()


@pytest.mark.long
def test_machines_that_swap_their_ranks_keep_the_files_of_earlier_checkpoints(tmp_path, train):
    train("ab", 2, saving={"save_top_k": -1})
    earlier = save_ids(tmp_path / "b")
    assert [rank["first epoch"] for rank in train("ba", 3, "saved/epoch=1.ckpt")] == [2, 2]
    assert save_ids(tmp_path / "b") > earlier


@pytest.mark.filterwarnings("ignore:The dirpath has changed")
def test_a_checkpoint_is_evaluated_on_own_disks(tmp_path, train):
    train("ab", 1)

    class Moves(pl.Callback):
        def setup(self, trainer, module, stage):
            os.chdir(tmp_path / "ab"[trainer.global_rank])

    data, quiet = DataLoader(regression(), 24), {"logger": False, "enable_progress_bar": False, "accelerator": "cpu"}
    [expected] = pl.Trainer(**quiet).validate(Wide(), data, tmp_path / "a/saved/last.ckpt")
    trainer = pl.Trainer(devices=2, strategy=DILOCO(), callbacks=[Moves()], **quiet)
    assert trainer.validate(Wide(), data, "saved/last.ckpt") == [pytest.approx(expected)]


@pytest.mark.long
@pytest.mark.parametrize(("keep", "disks"), [(shutil.move, "ab"), (shutil.copy, "aa")], ids=["mv", "cp"])
def test_a_checkpoint_under_another_name_keeps_its_replicas(tmp_path, train, keep, disks):
    """Until it is removed."""
    train(disks, 2)
    keep(tmp_path / "a/saved/last.ckpt", kept := tmp_path / "a/saved/keep.ckpt")
    first = train(disks, 4, "saved/keep.ckpt")
    assert not (tmp_path / "warned").exists()
    assert save_ids(tmp_path / "a") == save_ids(tmp_path / disks[1]) == referred(tmp_path / "a")
    assert_continues(train(disks, 4, "saved/keep.ckpt"), first, 2)
    assert not (tmp_path / "warned").exists()
    kept.unlink()
    train(disks, 1)
    assert save_ids(tmp_path / "a") == save_ids(tmp_path / disks[1]) == referred(tmp_path / "a")


@pytest.mark.long
def test_a_copy_keeps_the_replicas_of_a_checkpoint_that_the_callback_removes(tmp_path, train):
    class Copies(pl.Callback):
        def on_train_epoch_start(self, trainer, module):
            if trainer.is_global_zero and trainer.current_epoch == 1:
                shutil.copy("saved/epoch=0.ckpt", "saved/keep.ckpt")

    unbroken = train("ab", 3, callbacks=[Copies()], saving={"save_last": False})
    assert not (tmp_path / "a/saved/epoch=0.ckpt").exists()
    assert_continues(train("ab", 3, "saved/keep.ckpt"), unbroken, 1)


class SlowIO(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        time.sleep(0.01 * (checkpoint.get("global_step", 0) % 4) * str(path).endswith(".ckpt"))
        super().save_checkpoint(checkpoint, path, storage_options)


@pytest.mark.long
@pytest.mark.parametrize("disks", ["aa", "ab"])
def test_late_writes_with_a_link_to_the_last_checkpoint(tmp_path, train, disks):
    saving = {"filename": "{step}", "every_n_train_steps": 1, "save_last": "link"}
    train(disks, 3, saving=saving, plugins=[AsyncCheckpointIO(SlowIO())])
    assert save_ids(tmp_path / "a") == referred(tmp_path / "a") <= save_ids(tmp_path / disks[1])
    last = tmp_path / "a/saved/last.ckpt"
    assert (last.is_symlink(), replica_of(last, 0)["global_step"]) == (True, 18)


class FillsUp(AtomicCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        if checkpoint.get("epoch") == 1 and (target := Path(path)).name == "rank_1.pt":
            target.parent.mkdir(parents=True)
            target.with_name(".rank_1.pt.tmp").symlink_to("/dev/full")  # answers every write as a full disk does
        super().save_checkpoint(checkpoint, path, storage_options)


@pytest.mark.faults
def test_a_full_disk_is_named_and_the_last_checkpoint_stays(tmp_path, train):
    with pytest.raises(Exception, match=r"No space left on device: cannot write .*rank_1.pt, .* 8\d,\d{3} bytes"):
        train("ab", 2, plugins=[FillsUp()])
    assert [rank["first epoch"] for rank in train("ab", 2, "last")] == [1, 1]
    assert not (tmp_path / "warned").exists()


@pytest.mark.parametrize(
    ("scheme", "models"),
    [
        pytest.param(DILOCO, [6, 3], id="diloco"),
        pytest.param(LOCAL_SGD, [5, 3], id="local sgd", marks=pytest.mark.long),
        pytest.param(partial(strategy_of, "elastic"), [4, 3], id="gossip", marks=pytest.mark.long),
        pytest.param(WITHOUT_PULLS, [6, 4], id="downpour", marks=pytest.mark.long),
    ],
)
def test_each_machine_stores_everything_once(tmp_path, train, scheme, models):
    """DDP writes three models' worth: the weights and AdamW's two averages."""
    train("ab", 1, scheme=scheme, saving={"save_last": False}, module=(module := Wide(400)))
    size = sum(parameter.nbytes for parameter in module.parameters())
    written = [sum(file.stat().st_size for file in (tmp_path / disk).rglob("*.*pt")) / size for disk in "ab"]
    assert written == pytest.approx(models, abs=0.05)


class Kills(AtomicCheckpointIO):
    """Kills its process before or after it writes a file of the second save."""

    def __init__(self, file, after):
        self.file, self.after = file, after

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        dies = checkpoint.get("epoch") == 1 and str(path).endswith(self.file)
        if self.after or not dies:
            super().save_checkpoint(checkpoint, path, storage_options)
        if dies:
            os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize("after", [True, False])
@pytest.mark.parametrize("file", ["last.ckpt", "rank_0.pt", "rank_1.pt"])
def test_after_a_kill_in_a_save_all_resume_from_one_save(tmp_path, train, file, after):
    """`test_loop_checkpoints.py` kills the same mechanism before each of its changes of the disk."""
    saving = {"filename": "last", "save_last": False, "enable_version_counter": False}
    unbroken = train("xy", 3, saving=saving)
    with pytest.raises(Exception, match=r"SIGKILL|is gone"):
        train("ab", 3, saving=saving, plugins=[Kills(file, after)])
    epoch = torch.load(tmp_path / "a/saved/last.ckpt", weights_only=True)["epoch"] + 1
    assert epoch == (2 if (file, after) == ("last.ckpt", True) else 1)
    for emergency in tmp_path.rglob("*emergency-*"):  # the survivor's would be newer
        emergency.unlink()
    assert_continues(train("ab", 3, "last", saving=saving), unbroken, epoch)
    assert save_ids(tmp_path / "a") == referred(tmp_path / "a") <= save_ids(tmp_path / "b")
    # a save of which node 0 has no trace could be that of a lost node, so node 1 keeps it
    assert len(save_ids(tmp_path / "b")) <= (1 if file == "last.ckpt" and after else 2)


@pytest.mark.long
def test_removing_a_checkpoint_of_an_earlier_run_leaves_the_others_in_its_directory(tmp_path, train):
    class Removes(pl.Callback):
        def on_train_end(self, trainer, module):
            trainer.strategy.remove_checkpoint("earlier/epoch=0.ckpt")

    train("ab", 2, saving={"save_top_k": -1, "save_last": False})
    for disk in "ab":
        (tmp_path / disk / "saved").rename(tmp_path / disk / "earlier")
    train("ab", 1, callbacks=[Removes()])
    assert list(tmp_path.glob("b/earlier/epoch=1.ckpt.replicas/*/rank_1.pt"))


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize("lost", [0, 1])
def test_the_remaining_ranks_save_again_what_a_lost_rank_was_to_store(tmp_path, train, lost):
    """Only the first rank's file has the global parameters and the momentum."""
    torch.save(None, tmp_path / f"rank_{lost}.pt")
    saving = {"filename": "last", "save_last": False, "enable_version_counter": False}
    train(
        "aaa", 2, scheme=partial(DILOCO, min_replicas=2), saving=saving, plugins=[Kills(f"rank_{lost}.pt", after=False)]
    )
    path, left = tmp_path / "a/saved/last.ckpt", [rank for rank in range(3) if rank != lost]
    assert torch.load(path, weights_only=True)[KEY]["ranks"] == left
    one, other = (replica_of(path, rank)[KEY]["state"]["outer"] for rank in left)
    assert one["velocities"]["layer.1.weight"].any()
    torch.testing.assert_close(one, other, rtol=0, atol=0)
    assert save_ids(tmp_path / "a") == referred(tmp_path / "a")
