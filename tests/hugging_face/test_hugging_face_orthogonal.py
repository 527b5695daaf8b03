"""Hugging Face's Trainer with `orthogonalize`."""

import pytest
import torch
from helpers.hugging_face_trainers import assert_equal, run_ranks, state_of, trainer_of

from lightning_gossip import LocalSGD, ReplicaCallback


@pytest.mark.forks
@pytest.mark.long
def test_the_callback_applies_the_rule_and_resumes_exactly(tmp_path):
    def train(orthogonalize, checkpoint=None):
        callback = ReplicaCallback(LocalSGD, period=4, orthogonalize=orthogonalize)
        trainer = trainer_of(tmp_path, callback, max_steps=20, save_strategy="steps", save_steps=10)
        trainer.train(resume_from_checkpoint=checkpoint and f"{trainer.args.output_dir}/{checkpoint}")
        return state_of(trainer.model)

    for plain, whole, resumed in run_ranks(
        tmp_path, lambda _: (train(False), train(True), train(True, "checkpoint-10"))
    ):
        assert not all(torch.equal(plain[name], whole[name]) for name in plain)
        assert_equal(resumed, whole)
