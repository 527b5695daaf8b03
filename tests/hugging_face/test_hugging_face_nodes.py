"""Hugging Face's Trainer on nodes with their own disks: emergency checkpoints, and the comparison at start-up."""

import os
import shutil
import signal

import pytest
import torch
import torch.distributed as dist
from helpers.hugging_face_trainers import assert_equal, on, state_of, texts, trainer_of
from helpers.own_nodes import logs_of, run_nodes
from torch.utils.data import random_split

from lightning_gossip import LocalSGD, ReplicaCallback

pytestmark = [pytest.mark.forks, pytest.mark.faults]


def train(folder, disks, resume=None, fault=None, independent=None, **settings):
    def body(rank):
        steps = []

        def after_step(state, *_):
            steps.append(state.global_step)
            if fault and (rank, state.global_step) == (0, 6):
                os.kill(os.getpid(), fault)

        dist.init_process_group("gloo")
        callbacks = ReplicaCallback(LocalSGD, period=1, independent=independent), on(on_step_end=after_step)
        trainer = trainer_of("out", *callbacks, **{"max_steps": 9, "save_steps": 4, "save_total_limit": 1} | settings)
        trainer.train(resume_from_checkpoint=resume)
        updates = int(next(iter(trainer.optimizer.state.values()))["step"])
        return {"steps": steps, "counts": (updates, trainer.lr_scheduler.last_epoch), "state": state_of(trainer.model)}

    return run_nodes(folder, disks, body)


@pytest.mark.cases("SIGKILL-False-bc")
@pytest.mark.parametrize(
    ("fault", "independent", "disks"), [("SIGKILL", False, "bc"), ("SIGTERM", True, "cb"), ("SIGINT", False, "b")]
)
def test_the_surviving_node_finishes_the_run_and_keeps_its_replica_files(tmp_path, fault, independent, disks):
    train(tmp_path, "ab", fault=signal.Signals[fault], independent=independent)
    assert len(list(tmp_path.glob("a/out/*emergency*"))) == (fault != "SIGKILL")
    assert "resume_from_checkpoint='out/_last-emergency-" in logs_of(tmp_path, 1)
    shutil.rmtree(tmp_path / "a")
    [replica_file] = tmp_path.glob("b/out/checkpoint-4/**/rank_1.pt")
    for rank in train(tmp_path, disks, resume=True, independent=independent):
        assert rank["steps"] in ([7, 8, 9], [8, 9])
        assert rank["counts"] == (9, 9)
    assert list(tmp_path.glob(f"b/out/**/{replica_file.parent.name}/rank_1.pt"))
    assert not list(tmp_path.glob("b/out/*emergency*")), "a regular checkpoint has replaced it"


@pytest.mark.long
def test_a_single_replica_resumes_exactly(tmp_path):
    [unbroken] = train(tmp_path, "x")
    train(tmp_path, "a", fault=signal.SIGTERM)
    [path] = tmp_path.glob("a/out/_emergency-*")
    [resumed] = train(tmp_path, "a", resume=str(path))
    assert resumed["steps"] == [7, 8, 9]
    assert_equal(resumed["state"], unbroken["state"])


@pytest.mark.long
def test_a_newer_checkpoint_on_another_node_gets_a_warning(tmp_path):
    train(tmp_path, "ab", fault=signal.SIGKILL)
    assert train(tmp_path, "ab", resume=True)[0]["steps"][0] == 5
    assert "rank 1 has a newer checkpoint: out/_last-emergency-" in logs_of(tmp_path, 0)


@pytest.mark.long
def test_nothing_is_saved_without_checkpointing(tmp_path):
    assert train(tmp_path, "ab", fault=signal.SIGINT, save_strategy="no") == [None, None]
    assert not list(tmp_path.rglob("*emergency*"))


@pytest.mark.long
def test_other_arguments_and_splits_get_a_warning(tmp_path):
    def body(rank):
        dist.init_process_group("gloo")
        data = {"train_dataset": random_split(texts(), [30, 10], torch.Generator().manual_seed(rank))[0]}
        settings = {"max_steps": 1, "learning_rate": 0.5 + rank, "save_strategy": "no"}
        return trainer_of("out", ReplicaCallback(LocalSGD), data=data, **settings).train().global_step

    assert run_nodes(tmp_path, "ab", body) == [1, 1]
    assert "`learning_rate` is 0.5 on rank 0 but 1.5 on rank 1" in logs_of(tmp_path, 1)
    assert "split indices of `train_dataset`" in logs_of(tmp_path, 1)
