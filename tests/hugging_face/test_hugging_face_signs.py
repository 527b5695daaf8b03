"""Hugging Face's Trainer with `wire_dtype="auto"`."""

import time

import pytest
from helpers.hugging_face_trainers import assert_equal, loss_of, made, on, run_ranks, state_of, trainer_of

from lightning_gossip import LocalSGD, ReplicaCallback
from lightning_gossip.rules import sync_interval


@pytest.mark.forks
@pytest.mark.long
def test_the_callback_sends_signs_and_ends_with_one_trained_model(tmp_path, monkeypatch):
    monkeypatch.setattr(sync_interval, "LEAST_PART", 8)
    monkeypatch.setattr(sync_interval, "OWN_WORK", float("inf"))
    monkeypatch.setattr(sync_interval, "code_for", lambda *_: 7)

    def body(rank):
        callback, codes = ReplicaCallback(LocalSGD, period="auto", wire_dtype="auto", independent=True), set()

        def note(*_):
            codes.update(entry["code"] for entry in callback.replicas.record)
            time.sleep(0.01)

        trainer = trainer_of(tmp_path, callback, on(on_step_end=note), num_train_epochs=6)
        trainer.train()
        return state_of(trainer.model), loss_of(trainer.model), codes

    (first, loss, codes), (second, _, _) = run_ranks(tmp_path, body)
    assert_equal(first, second)
    assert codes == {3, 7}
    assert loss < 0.9 * loss_of(made())
