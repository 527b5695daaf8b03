"""A suspended server cannot end by itself, and must not outlive its run."""

import pytest
from helpers.environments import LEAN
from helpers.launched_programs import Forked
from helpers.workstation import run_script

pytestmark = [pytest.mark.launches, pytest.mark.faults]

FIT = """
from datetime import timedelta
from pathlib import Path

import lightning as L
import psutil
import torch
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy


class Suspends(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        if self.global_rank == 0 and self.global_step == 3:
            [server] = [child for child in psutil.Process().children() if "--standby" in child.cmdline()]
            Path("server").write_text(str(server.pid))
            server.suspend()
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


timeout = timedelta(seconds=8)  # not a hang guard
strategy = DownpourStrategy(replicas_per_node=2, start_method="fork", timeout=timeout)
trainer = L.Trainer(strategy=strategy, accelerator="cpu", max_epochs=-1, barebones=True)
trainer.fit(Suspends(), DataLoader(torch.rand(64, 2), 4))
"""

KILLED_PARENT = """
import multiprocessing
import signal

import psutil

from lightning_gossip.parameter_server.server.process import ShardProcess


def suspend_and_die():
    shard = ShardProcess()
    print("listens at", shard.address, flush=True)
    psutil.Process(shard.pid).suspend()
    while psutil.Process(shard.pid).status() != psutil.STATUS_STOPPED:
        pass
    signal.raise_signal(signal.SIGKILL)


parent = multiprocessing.get_context("fork").Process(target=suspend_and_die)
parent.start()
psutil.Process(parent.pid).wait()
"""


@pytest.mark.long
def test_it_ends_with_a_forked_fit(tmp_path):
    ended = run_script(tmp_path, FIT, (), LEAN, Forked)  # fails if a process is left
    assert ended.code == 1, ended.printed
    assert (tmp_path / "server").exists(), ended.printed
    assert "parameter server shard 0" in ended.printed


def test_it_ends_if_its_rank_is_killed(tmp_path):
    ended = run_script(tmp_path, KILLED_PARENT, (), LEAN, Forked)  # fails if a process is left
    assert "listens at" in ended.printed
