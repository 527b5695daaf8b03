"""A run keeps the replica files of a checkpoint that was on a lost node, and custom loops save in an emergency."""

import os
import shutil
import signal

import pytest
import torch
import torch.distributed as dist
from helpers.own_nodes import logs_of, run_nodes

from lightning_gossip import LocalSGD

pytestmark = [pytest.mark.forks, pytest.mark.faults]


def train(folder, disks, load=None, fault=None):
    """Add 1 to a weight in each of 8 steps, with a checkpoint after step 4; rank 0 gets ``fault`` after step 6."""

    def body(rank):
        dist.init_process_group("gloo")
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0 if load else 1.0)
        with LocalSGD(model, period=1) as replicas:
            first = step = replicas.load(load, optimizer=optimizer)["step"] if load else 0
            if fault:
                replicas.save_on_exception("saved", lambda: {"optimizer": optimizer, "step": step})
            while step < 8:
                with replicas.step():
                    model.weight.grad = -torch.ones(1, 1)
                    optimizer.step()
                    step += 1
                if step == 4:
                    replicas.save("saved", optimizer=optimizer, step=step)
                if fault and (rank, step) == (0, 6):
                    os.kill(os.getpid(), fault)
        return first, model.weight.item()

    return run_nodes(folder, disks, body)


@pytest.mark.cases("bc")
@pytest.mark.parametrize("disks", ["b", "bc", "cb"])
def test_replica_files_stay_if_their_checkpoint_was_on_a_lost_node(tmp_path, disks):
    train(tmp_path, "ab")
    [only_copy] = tmp_path.glob("b/**/rank_1.pt")
    shutil.rmtree(tmp_path / "a")
    for _ in range(2):
        assert None not in train(tmp_path, disks)
        assert only_copy.exists()
        assert len(list(tmp_path.glob("b/**/rank_*.pt"))) == 2, "the files of a replaced checkpoint are removed"


@pytest.mark.cases("SIGTERM")
@pytest.mark.parametrize("fault", ["SIGTERM", "SIGKILL", "SIGINT"])
def test_a_loop_resumes_from_the_surviving_node(tmp_path, fault):
    assert train(tmp_path, "ab", fault=signal.Signals[fault]) == [None, None]
    assert len(list(tmp_path.glob("a/saved/*emergency*"))) == (fault != "SIGKILL")
    assert "replicas.load('saved/last-emergency-" in logs_of(tmp_path, 1)
    shutil.rmtree(tmp_path / "a")
    for first, weight in train(tmp_path, "bc", load="saved"):
        assert (first in (6, 7), weight) == (True, 8.0)


@pytest.mark.long
def test_a_loop_warns_of_a_newer_checkpoint_and_loads_it_by_name(tmp_path):
    train(tmp_path, "ab", fault=signal.SIGKILL)
    [path] = tmp_path.glob("b/saved/*emergency*")
    assert train(tmp_path, "ab", load="saved") == [(4, 8.0)] * 2
    assert f"rank 1 has a newer checkpoint: {path}" in logs_of(tmp_path, 0)
    assert all(first >= 6 for first, _ in train(tmp_path, "ab", load=f"saved/{path.name}"))
    train(tmp_path, "b")
    assert train(tmp_path, "b", load="saved") == [(4, 8.0)], "a later regular checkpoint counts"
