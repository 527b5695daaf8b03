"""How much of each rank's steps reaches the final model, as `docs/howto/own_data.md` states it.

Each of two ranks has a constant gradient on a parameter of its own. That parameter's final value, divided by what the
rank's optimizer has added to it, is the weight of the rank's steps.

Where the weights depend on timing, the test orders the steps and transfers itself. It keeps both ranks at the same
fraction of their shards, which `Throttle` does approximately, by the clock.
"""

import time
from itertools import product
from multiprocessing import RawArray
from typing import NamedTuple

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import fit, recorded
from helpers.schemes import SCHEMES, Scheme
from helpers.slow_ranks import others_wait
from helpers.waiting import TIMEOUT, until
from torch.utils.data import DataLoader

import lightning_gossip
from lightning_gossip.trainer.epochs.throttle import Throttle
from lightning_gossip.transport.link import Link

LR = 2**-8
ROUNDS = 10  # of an epoch, with `period="auto"`


class Setting(NamedTuple):
    """How a rank differs from rank 0."""

    steps_per_transfer: int = 1
    seconds_per_step: float = 0
    times_smaller: int = 1


SETTINGS = {
    "slow link": Setting(steps_per_transfer=12),
    "slow rank": Setting(seconds_per_step=0.005),
    "uneven shards": Setting(times_smaller=3),
}


class OwnParameter(pl.LightningModule):
    """For schemes whose weights must not depend on timing. Rank 1 sleeps in its steps or transfers."""

    has_own_data, most_batches = True, 120

    def __init__(self, setting):
        super().__init__()
        self.settings, self.steps = (Setting(), setting), 0
        self.batches = [self.most_batches // each.times_smaller for each in self.settings]
        self.own = torch.nn.ParameterList(torch.zeros(1) for _ in range(2))  # two tensors, which quantize exactly

    @property
    def setting(self):
        return self.settings[self.global_rank]

    @property
    def exchange(self):
        return self.trainer.strategy.exchange

    def train_dataloader(self):
        return DataLoader(torch.zeros(self.batches[self.global_rank]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), LR)

    def training_step(self, batch):
        self.steps = recorded(self)["steps"] = self.steps + 1
        if self.steps == 1:
            self.set_up_link()
        self.wait()
        return -self.own[self.global_rank].sum() + 0 * self.own[1 - self.global_rank].sum()

    def set_up_link(self):
        send, seconds = Link._start_send, (self.setting.steps_per_transfer - 1) / 2000
        Link._start_send = lambda *args: time.sleep(seconds) or send(*args)

    def wait(self):
        time.sleep(self.setting.seconds_per_step)


class InStep(OwnParameter):
    """A rank waits for its transfers, and until the other one is as far."""

    most_batches = 240

    def __init__(self, setting):
        super().__init__(setting)
        self.begun = RawArray("q", 2)

    def on_train_start(self):
        Throttle.pause_for = lambda *args: 0  # it would measure the waits of this test

    def wait(self):
        super().wait()
        self.wait_for_transfer()
        self.begun[self.global_rank], other = self.steps, 1 - self.global_rank
        due = self.steps * self.batches[other] // self.batches[self.global_rank]
        until(lambda: self.begun[other] >= due, look=0.0005)


class Worker(InStep):
    def set_up_link(self):
        pending, send = self.exchange._pending, self.exchange._pending.send_due
        pending.send_due = lambda *args: None if self.steps % self.setting.steps_per_transfer else send(*args)

    def wait_for_transfer(self):
        self.exchange._pending.drain()


class OneSided(InStep):
    def set_up_link(self):
        partners, request = self.exchange._partners, self.exchange._partners.request
        # a request precedes the `training_step` that counts it
        partners.request = lambda *args: None if (self.steps + 1) % self.setting.steps_per_transfer else request(*args)

    def wait_for_transfer(self):
        until(lambda: self.exchange._partners._side.is_settled, look=0.0005)


class Adaptive(InStep):
    """Only the rounds keep the ranks in step."""

    def set_up_link(self):
        self.period = self.batches[self.global_rank] // ROUNDS
        self.exchange._timer.is_due = lambda now: self.steps % self.period == 0
        self.exchange._rendezvous.is_called = lambda: False
        super().set_up_link()

    def wait(self):
        OwnParameter.wait(self)
        if self.steps % self.period >= self.setting.steps_per_transfer:
            until(lambda: self.has_arrived() or others_wait(self.trainer.strategy.coordinator))

    def has_arrived(self):
        if (exchange := self.exchange)._posted and not exchange._posted[0].decided.is_set():
            return False
        exchange._read_decision()
        return all(round_.reduction is None or round_.reduction.is_over for round_ in exchange._in_flight)


def everywhere(weight):
    return [(weight, weight)] * len(SETTINGS)


LINKS = {"period": 4, "shared_memory": False}
OUTER = {"outer_lr": 0.5, "outer_momentum": 0.5, "outer_warmup": 0}  # in the long run, this step amplifies nothing
ONE_SIDED = {"asynchronous": True, "period": 4}
SERVER = {"n_push": 2, "n_pull": 2}
EQUAL, FIRST, SECOND = (0.5, 0.5), (0.72, 0.28), (0.28, 0.72)

# the scheme, its module, the tolerance, and the weights of both ranks in each setting
CASES = {
    "elastic": (Scheme("ElasticGossip", LINKS), OwnParameter, 1e-4, everywhere(0.5)),
    "pull": (Scheme("Gossip", LINKS | {"variant": "pull"}), OwnParameter, 1e-4, everywhere(0.5)),
    "push": (Scheme("Gossip", LINKS | {"variant": "push"}), OwnParameter, 1e-4, everywhere(0.5)),
    "asynchronous": (SCHEMES["asynchronous"], OwnParameter, 1e-4, everywhere(0.5)),
    "local sgd": (SCHEMES["local sgd, delay"], OwnParameter, 1e-4, everywhere(0.5)),
    "outer step": (Scheme("ElasticGossip", LINKS | OUTER), OwnParameter, 0.025, everywhere(0.5)),
    "diloco": (Scheme("DiLoCo", OUTER | {"period": 4}), OwnParameter, 0.025, everywhere(0.5)),
    "downpour, sum": (Scheme("Downpour", SERVER | {"reduction": "sum"}), OwnParameter, 1e-4, everywhere(1)),
    # Σ s² / (Σ s)² is 10/16 for steps at a ratio of 3 to 1
    "downpour, mean": (Scheme("Downpour", SERVER | {"reduction": "mean"}), Worker, 0.05, [EQUAL, EQUAL, (0.625,) * 2]),
    # a rank counts by the square root of its samples
    "local sgd, auto": (SCHEMES["local sgd, auto"], Adaptive, 0.01, [EQUAL, EQUAL, (0.634, 0.366)]),
    "diloco, auto": (Scheme("DiLoCo", OUTER | {"period": "auto"}), Adaptive, 0.05, [EQUAL, EQUAL, (0.634, 0.366)]),
    # a rank counts by how often the other moves toward it
    "asynchronous pull": (Scheme("Gossip", ONE_SIDED | {"variant": "pull"}), OneSided, 0.1, [SECOND, EQUAL, SECOND]),
    "asynchronous push": (Scheme("Gossip", ONE_SIDED | {"variant": "push"}), OneSided, 0.1, [FIRST, EQUAL, FIRST]),
}


@pytest.mark.forks
@pytest.mark.cases("downpour, mean-slow link")
@pytest.mark.parametrize("pair", list(product(CASES, SETTINGS)), ids="-".join)  # one parameter: `--long` runs them all
def test_the_weight_of_each_ranks_steps(tmp_path, pair):
    case, setting = pair
    scheme, kind, tolerance, expected = CASES[case]
    module, strategy = kind(SETTINGS[setting]), scheme.strategy(timeout=TIMEOUT)
    ranks = fit(tmp_path, module, strategy, max_epochs=1, use_distributed_sampler=False)
    assert [rank["steps"] for rank in ranks] == module.batches
    weights = [ranks[0]["state"][f"own.{k}"].item() / (LR * rank["steps"]) for k, rank in enumerate(ranks)]
    assert weights == pytest.approx(expected[list(SETTINGS).index(setting)], abs=tolerance)


def test_every_strategy_has_a_case():
    strategies = {name for name in lightning_gossip.__all__ if name.endswith("Strategy") and "Fabric" not in name}
    assert strategies == {f"{scheme.kind}Strategy" for scheme, *_ in CASES.values()}
