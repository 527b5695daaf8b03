"""Failed saves, and processes killed during a save: existing checkpoints stay intact."""

import contextlib
import multiprocessing
import os
import random
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.checkpoint_files import replica_of
from helpers.forked_fit import Linear, fit, recorded
from helpers.lightning_modules import Noisy
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT
from lightning.pytorch.callbacks import ModelCheckpoint

from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.trainer.checkpoints import files
from lightning_gossip.trainer.internals import ranks

pytestmark = [pytest.mark.forks, pytest.mark.faults]


class FailingIO(files.AtomicCheckpointIO):
    """Simulates a full disk for one kind of file from the second save on."""

    def __init__(self, suffix: str) -> None:
        self.suffix, self.saved = suffix, 0

    def save_checkpoint(self, checkpoint: Any, path: Any, storage_options: Any = None) -> None:
        failing = str(path).endswith(self.suffix)
        self.saved += failing
        if failing and self.saved > 1:
            raise OSError("no space left on device")
        super().save_checkpoint(checkpoint, path, storage_options)


@pytest.mark.cases("last.ckpt")
@pytest.mark.parametrize("suffix", ["rank_1.pt", "last.ckpt"])
def test_a_failing_save_ends_the_run_and_leaves_the_last_checkpoint_intact(tmp_path: Path, suffix: str) -> None:
    checkpoint = ModelCheckpoint(dirpath=tmp_path / "saved", filename="last", enable_version_counter=False)
    strategy = strategy_of("elastic, uniform", checkpoint_io=FailingIO(suffix))
    with pytest.raises(Exception, match="no space left on device"):
        fit(tmp_path, Noisy(), strategy, max_epochs=3, callbacks=[checkpoint], enable_checkpointing=True)
    path = tmp_path / "saved" / "last.ckpt"
    assert torch.load(path, weights_only=True)["epoch"] == 0
    for rank in range(2):
        assert replica_of(path, rank)["epoch"] == 0
    assert not [p for p in (tmp_path / "saved").rglob("*") if p.name.endswith(".tmp")]


class CatchesFailedSave(Linear):
    """Runs out of memory while the consensus model is copied for a checkpoint, and trains on."""

    def on_train_batch_end(self, *_: Any) -> None:
        if not self.trainer.is_last_batch:
            return
        replica = self.layer.weight.detach().clone()

        def fail_for_consensus(*_: Any) -> None:
            if not torch.equal(self.layer.weight, replica):
                raise MemoryError

        with self.register_state_dict_pre_hook(fail_for_consensus), pytest.raises(MemoryError):
            self.trainer.save_checkpoint(Path(self.trainer.default_root_dir) / "failed.ckpt")
        recorded(self).setdefault("restored", []).append(torch.equal(self.layer.weight, replica))


@pytest.mark.cases("replica")
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
def test_a_failed_copy_of_the_consensus_restores_the_replica(tmp_path: Path, evaluate: Any) -> None:
    strategy = ElasticGossipStrategy(start_method="fork", period=10**6, evaluate=evaluate)
    seen = fit(tmp_path, CatchesFailedSave(), strategy, max_epochs=2)
    assert [rank["restored"] for rank in seen] == [[True, True]] * 2


def save_at_every_step(folder: Path) -> None:
    os.setsid()
    os.environ.pop("MASTER_PORT", None)  # from an earlier fit; simultaneous runs need different ports
    ranks._check_bad_cuda_fork = lambda: None  # a fork of a fork, without CUDA
    checkpoint = ModelCheckpoint(
        dirpath=folder / "saved",
        filename="{step}",
        every_n_train_steps=1,
        save_last=True,
        enable_version_counter=False,
    )
    kept = ModelCheckpoint(dirpath=folder / "saved", filename="same", every_n_epochs=1, enable_version_counter=False)
    steps = 3000  # about 20 seconds: it ends even if nothing kills it
    fit(
        folder, Noisy(), strategy_of("elastic, uniform"), max_epochs=-1, max_steps=steps, callbacks=[checkpoint, kept],
        enable_checkpointing=True,
    )  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("kills", [4, 15])
def test_a_kill_at_any_moment_leaves_checkpoints_intact(tmp_path: Path, kills: int) -> None:
    """Kill trainings at random points of saving: every file with a checkpoint's name loads, with its replica files."""
    generator = random.Random(11)
    folders = [tmp_path / "first", tmp_path / "second"]  # two at once, because starting takes most of the time
    for folder in folders:
        folder.mkdir()
    loaded = 0
    for _ in range(kills):
        begun, deadline = time.time(), time.monotonic() + LIMIT
        fork = multiprocessing.get_context("fork").Process
        processes = [fork(target=save_at_every_step, args=(folder,)) for folder in folders]
        try:
            for process in processes:
                process.start()
            for process, folder in zip(processes, folders, strict=True):
                while not saved_since(folder / "saved" / "last.ckpt", begun) and time.monotonic() < deadline:
                    time.sleep(0.005)
                time.sleep(generator.uniform(0, 0.15))
                kill_all(process)
        finally:
            for process in processes:
                if process.is_alive():
                    kill_all(process)
        loaded += sum(map(assert_all_load, folders))
    assert loaded > 6 * kills


def kill_all(process: Any) -> None:
    """Kill a process and its descendants."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.kill()
    process.join(LIMIT)


def saved_since(path: Path, begun: float) -> bool:
    return path.exists() and path.stat().st_mtime > begun


def assert_all_load(folder: Path) -> int:
    """Load all checkpoints, and return the number of replica files."""
    loaded = 0
    for path in (folder / "saved").glob("*.ckpt"):
        checkpoint = torch.load(path, weights_only=True)
        entry = checkpoint[KEY]
        for rank in range(entry["world_size"]):
            replica = replica_of(path, rank)
            assert replica["global_step"] == checkpoint["global_step"]
            loaded += 1
    return loaded
