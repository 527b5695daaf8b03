"""A rank that waits at a barrier notices that the process of another one is gone, and does not wait for `timeout`."""

import os
import signal

import lightning.pytorch as pl
import pytest
from helpers.forked_fit import Linear, regression
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from helpers.waiting import TIMEOUT, until
from torch.utils.data import DataLoader

from lightning_gossip.host import process_id

pytestmark = [pytest.mark.forks, pytest.mark.faults]

WAITS = {
    "log": lambda module: module.log("one", 1.0, sync_dist=True),
    "barrier": lambda module: module.trainer.strategy.barrier(),
    "all_gather": lambda module: module.all_gather(module.global_step),
}


@pytest.mark.parametrize(
    ("disks", "scheme", "wait"),
    [
        ("aa", "elastic", "log"),
        ("ab", "elastic", "log"),
        pytest.param("aa", "diloco", "all_gather", marks=pytest.mark.long),
        pytest.param("ab", "downpour", "barrier", marks=pytest.mark.long),
    ],
)
def test_a_rank_that_waits_for_a_killed_one_stops(tmp_path, disks, scheme, wait):
    nodes = len(set(disks))

    class Killed(Linear):
        def training_step(self, batch, batch_idx):
            if (batch_idx, self.global_rank) == (2, 1):
                processes = self.trainer.strategy.running.membership.coordinator._processes
                until(lambda: nodes == 1 or (processes.lifelines and processes.lifelines._watchers))
                os.kill(os.getpid(), signal.SIGKILL)
            WAITS[wait](self)
            return super().training_step(batch, batch_idx)

    def body(rank):
        process_id._host = lambda: disks[rank]  # a node cannot see the processes of another
        pl.Trainer(
            accelerator="cpu",
            devices=2 // nodes,
            num_nodes=nodes,
            strategy=strategy_of(scheme, start_method="popen", timeout=TIMEOUT),
            max_epochs=1,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        ).fit(Killed(), DataLoader(regression(64), 4))

    run_nodes(tmp_path, disks, body)
    assert "for rank 1, whose process is gone" in logs_of(tmp_path, 0)
