"""Processes with different batch sizes are told if their learning rates differ."""

import logging
from logging.handlers import BufferingHandler

import pytest
from helpers.hugging_face_trainers import run_ranks, trainer_of

from lightning_gossip import LocalSGD, ReplicaCallback

pytestmark = [pytest.mark.forks, pytest.mark.long]


def test_a_warm_up_that_depends_on_the_batch_size_is_reported(tmp_path):
    def body(rank):
        logging.getLogger("lightning_gossip").addHandler(handler := BufferingHandler(100))
        size, reported = (3, 1)[rank], []
        for warmup in (2, 6 // size):
            settings = {"per_device_train_batch_size": size, "warmup_steps": warmup, "lr_scheduler_type": "linear"}
            trainer_of(tmp_path, ReplicaCallback(LocalSGD, period=2), max_steps=4, **settings).train()
            reported.append(any("different learning rates" in record.getMessage() for record in handler.buffer))
        return reported

    assert list(map(any, zip(*run_ranks(tmp_path, body), strict=True))) == [False, True]
