"""Hugging Face's Trainer with `adaptive_lr_scale`."""

import math

import pytest
import torch
from helpers.hugging_face_trainers import assert_same_change, made, run_ranks, state_of, texts, trainer_of
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.shared.simulation import Method, Replica, Simulator
from lightning_gossip import LocalSGD, ReplicaCallback
from lightning_gossip.rules.adaptive_lr import RISE

STEPS, LR, DECAY = 8, 0.01, 0.5


@pytest.mark.forks
def test_the_callback_equals_the_simulation_and_logs_the_scripts_rate(tmp_path):
    def make_optimizer(model):
        return torch.optim.AdamW(model.parameters(), LR, eps=1e-4, weight_decay=DECAY)

    def train(rank):
        settings = {"max_steps": STEPS, "save_strategy": "no", "logging_steps": 1}
        trainer = trainer_of(tmp_path, ReplicaCallback(LocalSGD, period=4), in_order=True, **settings)
        trainer.optimizer = make_optimizer(trainer.model)
        trainer.train()
        return state_of(trainer.model), [entry["learning_rate"] for entry in trainer.state.log_history[:STEPS]]

    def make_replica():
        model = made()
        scheduler = LambdaLR(make_optimizer(model), lambda step: 1 - step / STEPS)
        return Replica(model, lambda rows: model(input_ids=rows, labels=rows).loss, [scheduler], clip=1.0)

    (trained, rates), _ = run_ranks(tmp_path, train)
    method = Method(exchange="rounds", nodes=2, period=4, adaptive_lr_scale=math.sqrt(2), rise=RISE)
    simulator = Simulator(make_replica, method)
    rows = torch.stack([text["input_ids"] for text in texts()])
    simulator.train(rows.view(-1, 2, 2, 8)[:STEPS])
    assert_same_change(trained, state_of(simulator.consensus()), state_of(made()))
    assert rates == pytest.approx([LR * (1 - step / STEPS) for step in range(STEPS)])
