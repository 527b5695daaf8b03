"""SLURM's signal before a job ends: all ranks stop after the same step, save there, and requeue the job once."""

import os
import random
import signal
import threading
import time
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.checkpoint_files import replica_of
from helpers.forked_fit import Linear, fit, regression
from lightning.fabric.plugins.environments import LightningEnvironment, SLURMEnvironment
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, GossipStrategy
from lightning_gossip.checkpointing.disk import KEY

pytestmark = [pytest.mark.forks, pytest.mark.faults]


class ForkedSlurm(LightningEnvironment, SLURMEnvironment):
    """SLURM's environment for forked ranks, so that Lightning handles SLURM's signals."""


class Signals(Callback):
    """Sends the signal to a rank during training, and records the step counts at which the run was saved."""

    def __init__(self, after: dict[int, float], at_batch: int = 3) -> None:
        self.after = after  # seconds by rank
        self.at_batch = at_batch
        self.over = threading.Event()  # Lightning then removes its handlers, and a signal would end the process

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self.over.set()

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        delay = self.after.get(trainer.global_rank)
        if delay is not None and trainer.fit_loop.epoch_loop.total_batch_idx == self.at_batch:
            pid = os.getpid()

            def send() -> None:
                if not self.over.wait(delay):
                    os.kill(pid, signal.SIGUSR1)

            threading.Thread(target=send, daemon=True).start()


class Slow(Linear):
    """Takes a few milliseconds per step, so that a signal can arrive at any point of a step."""

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        time.sleep(0.004)
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        time.sleep(0.004)
        super().validation_step(batch, batch_idx)


@pytest.fixture
def scontrol(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the file to which a fake `scontrol` writes its arguments."""
    calls = tmp_path / "calls"
    calls.touch()
    program = tmp_path / "bin" / "scontrol"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\necho "$@" >> {calls}\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{program.parent}:{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    return calls


def strategy(name: str) -> Any:
    if name == "downpour":
        return DownpourStrategy(n_push=2, n_pull=3, start_method="fork")
    if name == "pull":
        return GossipStrategy(start_method="fork", shared_memory=False)
    return ElasticGossipStrategy(period=2, delay=1, start_method="fork")


def train(folder: Path, name: str, after: dict[int, float], **kwargs: Any) -> list[dict[str, Any]]:
    torch.manual_seed(3)
    folder.mkdir(exist_ok=True)
    signals = Signals(after, at_batch=kwargs.pop("at_batch", 3))
    return fit(
        folder,
        Slow(),
        strategy(name),
        callbacks=[signals, *kwargs.pop("callbacks", ())],
        plugins=[ForkedSlurm()],
        train=DataLoader(regression(160), 4),
        max_epochs=kwargs.pop("max_epochs", 8),
        **kwargs,
    )


def saved(folder: Path) -> tuple[Path, list[dict[str, Any]]]:
    """Return the checkpoint for the requeued job, and each rank's own file."""
    [path] = folder.glob("hpc_ckpt_*.ckpt")
    return path, [replica_of(path, rank) for rank in range(2)]


@pytest.mark.cases("elastic-{0: 0.0, 1: 1.2}")
@pytest.mark.parametrize("after", [{0: 0.0, 1: 0.0}, {0: 0.05}, {1: 0.05}, {0: 0.0, 1: 1.2}], ids=str)
@pytest.mark.parametrize("name", ["elastic", "pull", "downpour"])
def test_ranks_save_at_the_end_of_one_step_and_requeue_once(
    tmp_path: Path, scontrol: Path, name: str, after: dict[int, float]
) -> None:
    train(tmp_path, name, after)
    assert scontrol.read_text() == "requeue 4711\n"
    _, replicas = saved(tmp_path)
    if name != "downpour":
        assert len({replica["global_step"] for replica in replicas}) == 1
        assert len({replica[KEY]["state"]["step"] for replica in replicas}) == 1


@pytest.mark.soak
@pytest.mark.parametrize("name", ["elastic", "downpour"])
def test_signals_at_random_times_during_validations_and_checkpoints(tmp_path: Path, scontrol: Path, name: str) -> None:
    for attempt in range(6):
        folder = tmp_path / str(attempt)
        times = random.Random(attempt)
        checkpoint = ModelCheckpoint(folder, every_n_train_steps=3, save_top_k=-1)
        train(
            folder,
            name,
            {0: times.random() / 3, 1: times.random() / 3},
            val=DataLoader(regression(16), 4),
            val_check_interval=4,
            enable_checkpointing=True,
            callbacks=[checkpoint],
            max_epochs=4,
        )
        saved(folder)
    assert scontrol.read_text() == "requeue 4711\n" * 6


@pytest.mark.long
def test_a_requeued_job_continues_as_if_it_had_not_ended(tmp_path: Path, scontrol: Path) -> None:
    """This also holds if the signal arrives during the last batches of an epoch."""
    unbroken = train(tmp_path / "unbroken", "elastic", {}, max_epochs=4)
    for at_batch in (19, 18, 17):
        folder = tmp_path / str(at_batch)
        train(folder, "elastic", {0: 0.0}, at_batch=at_batch, max_epochs=4)
        path, _ = saved(folder)
        resumed = train(tmp_path / f"again_{at_batch}", "elastic", {}, max_epochs=4, ckpt_path=path)
        for before, after in zip(unbroken, resumed, strict=True):
            assert before["step"] == after["step"]
            for key, value in before["state"].items():
                assert torch.equal(value, after["state"][key])


class Unequal(Slow):
    """Rank 0 has 4 batches per epoch, rank 1 has 40."""

    def train_dataloader(self) -> Any:
        return DataLoader(regression(16 if self.trainer.global_rank == 0 else 160), 4)


@pytest.mark.long
def test_a_rank_that_is_out_of_batches_saves_with_the_others(tmp_path: Path, scontrol: Path) -> None:
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=ElasticGossipStrategy(start_method="fork"),
        plugins=[ForkedSlurm()],
        callbacks=[Signals({0: 0.02, 1: 0.04})],
        max_epochs=2,
        use_distributed_sampler=False,
        logger=False,
        default_root_dir=tmp_path,
        enable_progress_bar=False,
        enable_checkpointing=False,
    )
    trainer.fit(Unequal())
    assert scontrol.read_text() == "requeue 4711\n"
    _, replicas = saved(tmp_path)
    assert [replica["global_step"] > 4 for replica in replicas] == [False, True]


def test_a_signal_during_an_evaluation_requeues_the_job(tmp_path: Path, scontrol: Path) -> None:
    class Evaluated(Slow):
        def validation_step(self, batch: Any, batch_idx: int) -> None:
            if batch_idx == 0 and self.global_rank == 1:
                os.kill(os.getpid(), signal.SIGUSR1)
            time.sleep(0.05)

    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=ElasticGossipStrategy(start_method="fork"),
        plugins=[ForkedSlurm()],
        logger=False,
        default_root_dir=tmp_path,
        enable_progress_bar=False,
    )
    trainer.validate(Evaluated(), DataLoader(regression(160), 2), verbose=False)
    assert scontrol.read_text() == "requeue 4711\n"
    assert not list(tmp_path.glob("*.ckpt"))
