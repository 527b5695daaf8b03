"""Downpour's outer step across resumes, failures and whole fits. `Replay` has its arithmetic."""

import math
from contextlib import closing
from functools import partial

import numpy as np
import pytest
import torch
from helpers.forked_fit import Linear, fit
from helpers.threaded_ranks import run_ranks
from helpers.threaded_shards import Shards
from lightning.pytorch.callbacks import ModelCheckpoint
from mortal_workers import SIZE, doubled_and_halved, made, sum_of
from torch import nn

from lightning_gossip import DownpourStrategy
from lightning_gossip.rules.outer import OuterStep

MOMENTUM = {"reduction": "mean", "outer": OuterStep(momentum=0.5), "n_push": 4, "n_pull": 4}


def train_in_turns(steps, saved=None, shards=2, **arguments):
    """Return for each of two workers what it would save after ``steps``, and the server's weights at the end."""

    def body(rank):
        theta, worker, state = saved[rank.rank] if saved else (torch.zeros(SIZE, dtype=torch.float64), None, None)
        parameters = {"theta": nn.Parameter(theta.clone())}
        with closing(server.client(rank, **arguments)) as client:
            if worker:
                client.load_state_dict(worker)
            client.start(parameters, state)
            for step in range(client.step + 1, steps + 1):
                for turn in range(2):
                    rank.coordinator.barrier("next turn")
                    if turn == rank.rank:
                        parameters["theta"].data += torch.tensor(made(turn, step))
                        client.end_step(parameters)
                        client.drain()
            rank.coordinator.barrier("all have trained")
            result = parameters["theta"].detach().clone(), client.state_dict(), client.server_state()
            rank.coordinator.barrier("all have saved")
            client.finish(parameters)
            rank.coordinator.barrier("all have pushed")
            return result, client.pulled().views["theta"].clone()

    with Shards(shards) as server:
        states, finals = zip(*run_ranks(2, body), strict=True)
    return states, finals[0]


def test_a_run_that_resumes_within_a_round_equals_an_uninterrupted_one():
    uninterrupted, _ = train_in_turns(22, **MOMENTUM)
    resumed, _ = train_in_turns(22, train_in_turns(10, **MOMENTUM)[0], shards=3, **MOMENTUM)
    for (theta, worker, server), expected in zip(resumed, uninterrupted, strict=True):
        found = theta, worker["outer"], server["parameters"]
        torch.testing.assert_close(
            found, (expected[0], expected[1]["outer"], expected[2]["parameters"]), rtol=0, atol=0
        )


@pytest.mark.parametrize("wire_dtype", [None, "int4"])
def test_a_resume_with_a_pending_pull_loses_and_repeats_no_update(monkeypatch, wire_dtype):
    arguments = doubled_and_halved(monkeypatch) | {"wire_dtype": wire_dtype}
    saved, _ = train_in_turns(5, **arguments)
    assert all(worker["pull_due"] for _, worker, _ in saved)
    _, final = train_in_turns(9, saved, **arguments)
    np.testing.assert_allclose(final, sum_of(0, 9) + sum_of(1, 9), rtol=0, atol=1e-12)


@pytest.mark.parametrize("saves_outer", [False, True])
def test_a_resume_may_add_or_remove_the_outer_step(saves_outer):
    plain = MOMENTUM | {"outer": OuterStep()}
    before, after = (MOMENTUM, plain) if saves_outer else (plain, MOMENTUM)
    states, final = train_in_turns(14, train_in_turns(6, **before)[0], **after)
    assert ("outer" in states[0][1]) != saves_outer
    assert final.isfinite().all()


class Alone:
    """A single worker whose optimizer adds 1 in each step. The first round, of 4 steps, leaves a momentum of 4."""

    def __init__(self, client, start=0.0):
        self.client, self.parameters = client, {"theta": nn.Parameter(torch.tensor([start]))}
        self.theta = self.parameters["theta"].data
        client.start(self.parameters)

    def train(self, steps):
        for _ in range(steps):
            self.theta += 1
            self.client.end_step(self.parameters)
            self.client.drain()
        return self.theta.item()


def alone(body, **arguments):
    """Return the result of ``body``, which gets the client of a single worker."""

    def run(rank):
        with closing(server.client(rank, **MOMENTUM, **arguments)) as client:
            return body(client)

    with Shards(1) as server:
        return run_ranks(1, run)[0]


def test_a_push_for_a_validation_does_not_end_the_round():
    def body(client):
        worker = Alone(client)
        worker.train(2)
        client.finish(worker.parameters)
        return client.pulled().views["theta"].item(), worker.train(2)

    assert alone(body) == (2, 4 + 0.5 * 4)


def test_a_run_from_an_emergency_checkpoint_has_its_momentum():
    def fails(client):
        Alone(client).train(5)
        return client.salvage()

    def resumes(salvaged, client):
        client.load_salvaged(salvaged)
        return Alone(client, 100.0).train(4)

    assert alone(partial(resumes, alone(fails))) == 104 + 0.5 * (0.5 * 4 + 4)


def test_a_healed_worker_has_no_momentum():
    def body(client):
        worker = Alone(client)
        worker.train(5)
        worker.theta.fill_(math.nan)
        return worker.train(3), worker.train(4)

    assert alone(body, nonfinite="heal") == (6, 6 + 4 + 0.5 * 4)


def test_a_replica_that_a_barrier_has_repaired_has_no_momentum():
    def body(client):
        worker = Alone(client)
        worker.train(5)
        worker.theta.fill_(100)
        client.forget_divergence()
        return worker.train(3)

    assert alone(body) == 103 + 0.5 * 3


@pytest.mark.parametrize("arguments", [{"reduction": "sum"}, {"server_optimizer": torch.optim.Adagrad}], ids=str)
def test_only_a_server_that_averages_accepts_an_outer_step(arguments):
    assert DownpourStrategy(**arguments).scheme.amplification == math.inf
    with pytest.raises(ValueError, match=f"`outer_momentum` need a server that only averages.*{next(iter(arguments))}"):
        DownpourStrategy(outer_momentum=0.5, **arguments)


def test_the_scheme_states_its_amplification_and_warns_of_two_momenta():
    plain, scheme = DownpourStrategy().scheme, DownpourStrategy(8, 8, outer_momentum=0.75, outer_warmup=30).scheme
    assert [plain.amplification, scheme.amplification] == [1, 4]
    assert plain.momentum_warning(0.9) == scheme.momentum_warning(0.7) == ""
    assert "is 0.9, with `n_push=8`" in scheme.momentum_warning(0.9)


class Descends(Linear):
    """The gradient of its bias is always 1."""

    def training_step(self, batch, batch_idx):
        return self.layer.bias.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


@pytest.mark.forks
def test_a_fit_amplifies_a_steady_gradient_and_resumes_with_its_momentum(tmp_path):
    def bias(momentum, **options):
        torch.manual_seed(0)
        strategy = DownpourStrategy(2, 2, outer_momentum=momentum, max_staleness=0, start_method="fork")
        return fit(tmp_path, Descends(), strategy, max_epochs=4, **options)[0]["state"]["layer.bias"].item()

    torch.manual_seed(0)
    start = Descends().layer.bias.item()
    saving = ModelCheckpoint(tmp_path / "saved", filename="{epoch}", save_top_k=-1)
    moves = [bias(0.0), bias(0.5, callbacks=[saving], enable_checkpointing=True)]
    moves = start - np.array([*moves, bias(0.5, ckpt_path=tmp_path / "saved" / "epoch=2.ckpt")])
    assert moves[1:] / moves[0] == pytest.approx(2, abs=0.4)
