"""Weights that a script changes between two steps count once: no outer momentum or server repeats the change."""

from copy import deepcopy
from functools import partial

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded
from helpers.forked_ranks import run_processes
from helpers.schemes import SCHEMES, strategy_of
from lightning.pytorch.callbacks import StochasticWeightAveraging
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from lightning_gossip.replica.writes.record import Writes

pytestmark = pytest.mark.forks

WEIGHTS = torch.tensor([5.0, -3.0, 0.7, 11.0], dtype=torch.float64)
OPTIONS = {
    "diloco": {"outer_warmup": 0, "outer_momentum": 0.9},
    "diloco, delay": {"outer_warmup": 0},
    "diloco, fragments": {"outer_warmup": 0},
    "diloco, auto": {},
    "outer step": {},
    "outer step, delay": {},
    "downpour": {"reduction": "sum"},
    "downpour, two shards": {"reduction": "mean", "wire_dtype": "int4"},
    "downpour, adagrad": {},
    "downpour, outer step": {},
}


def weights(module):
    return parameters_to_vector(module.parameters()).detach()


def load(module):
    module.load_state_dict({"layer.weight": WEIGHTS[None, :3], "layer.bias": WEIGHTS[3:]}, strict=False)


def train(folder, module, scheme, **flags):
    torch.manual_seed(0)
    strategy = strategy_of(scheme, load_balancing=False, **OPTIONS[scheme])
    ranks = fit(folder, module(), strategy, **{"max_epochs": 4, "limit_val_batches": 0, **flags})
    return parameters_to_vector(ranks[0]["state"].values())[:4]


class Resting(Linear):
    """Has two layers, for two fragments."""

    def __init__(self):
        super().__init__()
        self.other = nn.Linear(1, 1, dtype=torch.float64)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.0)


@pytest.mark.cases("diloco-1", "downpour-1", "downpour, outer step-1")
@pytest.mark.parametrize("epoch", [0, 1])
@pytest.mark.parametrize("scheme", OPTIONS)
def test_weights_that_all_ranks_load_stay_as_they_are(tmp_path, scheme, epoch):
    class Loads(Resting):
        def on_train_epoch_start(self):
            if self.current_epoch == epoch:
                load(self)

    torch.testing.assert_close(train(tmp_path, Loads, scheme), WEIGHTS, rtol=0, atol=1e-12)


@pytest.mark.cases("outer step")
@pytest.mark.parametrize("scheme", ["diloco", "outer step", "downpour, adagrad", "downpour, outer step"])
def test_a_change_before_a_checkpoint_counts_once_after_a_resume(tmp_path, scheme):
    class Saves(Resting):
        def on_train_epoch_end(self):
            if self.current_epoch == 0:
                vector_to_parameters(WEIGHTS.clone(), self.layer.parameters())
                self.trainer.save_checkpoint(tmp_path / "saved.ckpt")

    train(tmp_path, Saves, scheme, max_epochs=1)
    resumed = train(tmp_path, Resting, scheme, ckpt_path=tmp_path / "saved.ckpt")
    torch.testing.assert_close(resumed, WEIGHTS, rtol=0, atol=1e-12)


class Descends(Linear):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.02)


def test_an_optimizer_that_steps_after_the_batch_still_feeds_the_momentum(tmp_path):
    class Late(Descends):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False

        def training_step(self, batch, batch_idx):
            self.zero_grad()
            self.manual_backward(self.layer.bias.sum())

        def on_train_batch_end(self, *_):
            self.optimizers().step()

    torch.manual_seed(0)
    start = weights(Linear())
    assert (start - train(tmp_path, Late, "diloco"))[3] > 1.5 * 24 * 0.02


@pytest.mark.cases("sum")
@pytest.mark.parametrize("reduction", ["sum", "mean"])
def test_downpour_saves_weights_that_are_swapped_in_and_does_not_push_them(tmp_path, reduction):
    class Swaps(Descends):
        def training_step(self, batch, batch_idx):
            return self.layer(batch[0]).sum()

        def on_train_batch_end(self, *_):
            if self.global_step in (3, 4):
                own = deepcopy(self.state_dict())
                vector_to_parameters(weights(self) + 2**-10, self.parameters())
                recorded(self)[self.global_step] = weights(self)
                self.trainer.save_checkpoint(tmp_path / f"{self.global_step}.ckpt")
                self.load_state_dict(own)

    class Plain(Swaps):
        def on_train_batch_end(self, *_):
            pass

    def run(module):
        torch.manual_seed(0)
        strategy = strategy_of("downpour", reduction=reduction, load_balancing=False)
        return fit(tmp_path, module(), strategy, max_epochs=1, limit_val_batches=0)

    ranks = run(Swaps)
    for step in (3, 4):
        saved = parameters_to_vector(torch.load(tmp_path / f"{step}.ckpt")["state_dict"].values())
        torch.testing.assert_close(saved, (ranks[0][step] + ranks[1][step]) / 2)
    if reduction == "sum":  # the mean depends on the order of the pushes
        torch.testing.assert_close(ranks[0]["state"], run(Plain)[0]["state"])


def test_downpour_ends_at_the_average_that_swa_loads_before_its_last_epoch(tmp_path):
    class Normalized(Descends):
        def __init__(self):
            super().__init__()
            self.norm = nn.BatchNorm1d(3, affine=False, dtype=torch.float64)

        def training_step(self, batch, batch_idx):
            self.norm(batch[0])
            recorded(self)["average"] = self.layer.bias.item()  # the last epoch only computes the statistics
            return self.layer.bias.sum()

    strategy = strategy_of("downpour, every step", reduction="sum")
    averaging = StochasticWeightAveraging(0.02, swa_epoch_start=1)
    ranks = fit(tmp_path, Normalized(), strategy, callbacks=[averaging], max_epochs=12)
    low, high = sorted(rank["average"] - 0.02 for rank in ranks)  # Lightning makes one more step, on an old gradient
    assert low - 1e-9 <= ranks[0]["state"]["layer.bias"] <= high + 1e-9


# -- custom loops, which Hugging Face's Trainer uses too --------------------------------------------------------------

LOOPS = ["diloco", "diloco, delay", "outer step", "outer step, delay"]


def loop(scheme, rank, lr, between, watches=True):
    """Make 40 steps, and call ``between(module, step)`` after each; return the replica and the consensus model."""
    torch.manual_seed(0)
    module = nn.Linear(3, 1, dtype=torch.float64)
    optimizer = torch.optim.SGD(module.parameters(), lr)
    with SCHEMES[scheme].loop(module, **OPTIONS[scheme]) as replicas:
        if not watches:
            replicas._run.exchange.edits.find = lambda names: set()
        for step in range(40):
            with replicas.step():
                optimizer.zero_grad()
                (parameters_to_vector(module.parameters()) - WEIGHTS - rank).square().sum().backward()
                optimizer.step()
            between(module, step)
        own = weights(module)
        with replicas.consensus():
            return own.tolist(), weights(module).tolist()


def clamp(module, step):
    for parameter in module.parameters():
        parameter.data.clamp_(-1, 1)


def swap_in_and_out(module, step):
    own = weights(module)
    vector_to_parameters(WEIGHTS.clone(), module.parameters())
    vector_to_parameters(own, module.parameters())


def test_clamping_and_swapping_back_leave_the_momentum_alone(tmp_path):
    def body(rank):
        for scheme in LOOPS:
            for between in (clamp, swap_in_and_out):
                run = partial(loop, scheme, rank, 0.02, between)
                assert run() == run(watches=False), (scheme, between)

    run_processes(tmp_path, 2, body)


def test_weights_that_differ_between_ranks_end_at_their_mean(tmp_path):
    def body(rank):
        def between(module, step):
            if step == 5:
                vector_to_parameters(WEIGHTS * 2 * rank, module.parameters())

        for scheme in LOOPS:
            own, mean = loop(scheme, rank, 0.0, between)
            assert mean == pytest.approx(WEIGHTS.tolist(), abs=1e-9), scheme
            assert "diloco" not in scheme or own == pytest.approx(mean, abs=1e-9)

    run_processes(tmp_path, 2, body)


def test_a_change_after_every_step_is_a_part_of_training():
    student, teacher = nn.Linear(3, 1, bias=False), nn.Linear(3, 1, bias=False)
    writes = Writes(lambda: {"teacher": teacher.weight})
    edits = writes.reader()
    found = []
    for step in range(30):
        writes.begin_step()
        writes.end_step()
        teacher.weight.data.lerp_(student.weight.data, 0.05)
        if step in (20, 21):
            teacher.weight.data.add_(10)
        if edits.find(["teacher"]):
            found.append(step)
        edits.names.clear()
    assert found == [0, 1, 20, 21]


def test_downpour_pulls_although_the_script_edits_before_each_pull_arrives(tmp_path):
    class Edited(Descends):
        def on_train_start(self):
            self.trainer.strategy.exchange.edits.find = lambda names: {"layer.bias"}

        def on_train_batch_end(self, *_):
            self.trainer.strategy.exchange.discard()  # waits until the pull has arrived
            recorded(self)["pulls"] = self.trainer.strategy.exchange.stats.pulls

    strategy = strategy_of("downpour, every step")
    ranks = fit(tmp_path, Edited(), strategy, max_epochs=2, limit_val_batches=0)
    assert all(rank["pulls"] >= 11 for rank in ranks), "one in each step after the first"
