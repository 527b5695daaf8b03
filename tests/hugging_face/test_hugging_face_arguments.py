"""The callback passes its arguments on, and a resumed Trainer names those with which its checkpoint was written."""

import logging
import shutil

import pytest
from helpers.hugging_face_trainers import run_ranks, trainer_of

from lightning_gossip import LocalSGD, ReplicaCallback

pytestmark = [pytest.mark.forks, pytest.mark.long]


@pytest.mark.parametrize("has_replicas", [True, False], ids=["replicas", "consensus model"])
def test_one_process_names_the_arguments_that_continue_the_run_as_before(tmp_path, has_replicas):
    def train(steps, resume, **arguments):
        lines, handler = [], logging.Handler()
        handler.emit = lambda record: lines.append(record.getMessage())
        logging.getLogger("lightning_gossip").addHandler(handler)
        trainer = trainer_of(tmp_path / "out", ReplicaCallback(LocalSGD, period=2, **arguments), max_steps=steps)
        trainer.train(resume_from_checkpoint=resume)
        return [line.split("`")[1] for line in lines if line.startswith("The checkpoint was written")]

    run_ranks(tmp_path, lambda rank: train(2, None, overlap=True))
    if not has_replicas:
        shutil.rmtree(tmp_path / "out" / "checkpoint-2" / "replicas.pt.replicas")
    assert run_ranks(tmp_path, lambda rank: train(4, True)) == [["overlap=True"], []]


def test_each_process_may_have_its_own_limit_on_gpu_state(tmp_path):
    def train(rank):
        callback = ReplicaCallback(LocalSGD, period=2, max_gpu_state_mb=100 * rank)
        trainer = trainer_of(tmp_path / "out", callback, max_steps=2)
        limits = []
        trainer.model.register_forward_pre_hook(
            lambda *_: limits.append(callback.replicas._run.replica.max_gpu_state_mb)
        )
        trainer.train()
        return limits[0]

    assert run_ranks(tmp_path, train) == [0, 100]
