"""The pace of the server with `reduction="mean"`, when workers pause, return, fail, join and differ in speed."""

import math
import multiprocessing
from dataclasses import dataclass

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.waiting import LIMIT, TIMEOUT
from hypothesis import example, given
from hypothesis import strategies as st
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy
from lightning_gossip.parameter_server.protocol import Setup
from lightning_gossip.parameter_server.server.shard import Shard


@dataclass
class Worker:
    number: int
    interval: int  # ticks between two pushes
    due: int
    state: str = "trains"


def simulate(intervals, story):
    """Return for each tick how far the server moves in pushes, and the intervals of the workers that train or live.

    Each chapter of the `story` says what happens to which ranks, and for how many rounds they then continue.
    """
    ranks = len(intervals)
    shard = Shard(Setup(ranks, 0, 1, ("float64",), (1,), 0, survives=True, reduction="mean"))
    shard.initialise(1, [torch.zeros(1, dtype=torch.float64)], ready=True)
    workers, ticks, position = [Worker(rank, each, each) for rank, each in enumerate(intervals)], [], 0.0
    for event, affected, rounds in story:
        for worker in (workers[rank] for rank in sorted(affected) if rank < ranks):
            is_alone = all(other is worker or other.state != "trains" for other in workers)
            if event == "pause" and worker.state == "trains" and not is_alone:
                worker.state = "waits"
                shard.pause(worker.number)
            elif event == "fail" and worker.state != "is lost" and not is_alone:
                worker.state = "is lost"
                shard.drop(worker.number)
            elif (event, worker.state) in {("return", "waits"), ("join", "is lost")}:
                worker.number += ranks * (event == "join")
                shard.welcome(worker.number)
                shard.resume(worker.number)
                worker.state, worker.due = "trains", len(ticks) + worker.interval
        training = [worker for worker in workers if worker.state == "trains"]
        slowest = max(worker.interval for worker in training)
        fastest = min(worker.interval for worker in workers if worker.state != "is lost")
        for _ in range(rounds * slowest):
            before = position
            for worker in (worker for worker in training if worker.due <= len(ticks)):
                shard.push_pull(worker.number, 1, pushed := [torch.ones(1, dtype=torch.float64)], 5)
                position, worker.due = float(pushed[0]), len(ticks) + worker.interval
            ticks.append((position - before, slowest, fastest))
    return ticks


def highest_pace(ticks):
    """Return the server's largest movement in two rounds of pushes, relative to the fastest worker's."""
    paces = [0.0]
    for start, (_, length, _) in enumerate(ticks):
        while 2 * length <= len(ticks) - start and length < max(each[1] for each in ticks[start:][: 2 * length]):
            length += 1  # a slower worker returns, and a round lasts until it has pushed
        moves, _, fastest = zip(*ticks[start : start + 2 * length], strict=True)
        paces.append(sum(moves) / math.ceil(2 * length / min(fastest)))
    return max(paces)


SEVEN = set(range(1, 8))
RANKS = st.sets(st.integers(0, 7), min_size=1) | st.sampled_from([SEVEN, {0}])
CHAPTERS = st.tuples(st.sampled_from(["pause", "return", "fail", "join"]), RANKS, st.integers(1, 70))


@given(st.lists(st.sampled_from([1, 1, 2, 3, 10]), min_size=2, max_size=8), st.lists(CHAPTERS, min_size=1, max_size=6))
@example([1] * 8, [("pause", SEVEN, 70), ("return", SEVEN, 5)])
@example([1] * 8, [("fail", SEVEN, 70), ("join", SEVEN, 5)])
@example([1] * 8, [("pause", SEVEN, 70), ("return", {1}, 70), ("return", SEVEN, 5)])
@example([1] + [30] * 7, [("return", {0}, 5), ("fail", {0}, 5)])
def test_the_server_never_moves_much_faster_than_the_fastest_worker(intervals, story):
    assert highest_pace(simulate(intervals, story)) < 1.5


@pytest.mark.parametrize("alone", [10, 20, 40, 80, 800])
def test_the_pace_stays_low_among_many_workers_after_a_wait_of_any_length(alone):
    others = set(range(1, 64))
    assert highest_pace(simulate([1] * 64, [("pause", others, alone), ("return", others, 4)])) < 1.5


class OwnEntries(Linear):
    """Each rank raises its own entry of a parameter by 1 in a step, so the entry adds up the weights of its steps."""

    has_own_data = True

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 1, bias=False, dtype=torch.float64)
        nn.init.zeros_(self.layer.weight)

    def train_dataloader(self):
        return DataLoader(regression(200 if self.global_rank == 0 else 5))

    def training_step(self, batch, batch_idx):
        return -self.layer.weight[0, self.global_rank]

    def validation_step(self, batch, batch_idx):
        recorded(self).setdefault("validated", []).append(self.layer.weight[0].clone())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


class StartsTogether(OwnEntries):
    """Rank 0 trains alone only once the others have made their steps: a stalled worker would count as a slow one."""

    def on_train_batch_end(self, outputs, batch, batch_idx):
        if batch_idx == 4:
            self.trainer.strategy.running.exchange.discard()  # the server has the push before rank 0 goes on
            self.together.wait(LIMIT)


@pytest.mark.forks
@pytest.mark.cases("5")
@pytest.mark.parametrize("n_push", [5, 7], ids=["5", "7, so that the validation pushes"])
def test_workers_that_have_waited_for_the_end_of_an_epoch_do_not_push_with_a_lone_workers_weight(tmp_path, n_push):
    strategy = DownpourStrategy(reduction="mean", n_push=n_push, n_pull=1000, start_method="fork", timeout=TIMEOUT)
    flags = {"max_epochs": 3, "use_distributed_sampler": False, "num_sanity_val_steps": 0}
    module = StartsTogether()
    module.together = multiprocessing.Barrier(4)
    [first, *_] = fit(tmp_path, module, strategy, devices=4, val=DataLoader(regression(1)), **flags)
    in_each_epoch = torch.stack(first["validated"]).diff(dim=0)
    assert (in_each_epoch[:, 1:] / 5).max() < 1.5 / 4
    assert (in_each_epoch[:, 0] / 200).min() > 1 / 4  # rank 0's weight rises while it is alone


class ShardsBySpeed(OwnEntries):
    """Rank 0 makes ten steps for each step of the others, and all end an epoch together."""

    def train_dataloader(self):
        return DataLoader(regression(40 if self.global_rank == 0 else 4))

    def on_train_batch_end(self, *args):
        self.trainer.strategy.running.exchange.discard()  # the server has the push before the others go on
        if self.global_rank or self.global_step % 10 == 0:
            self.together.wait(LIMIT)


@pytest.mark.forks
def test_slow_workers_with_one_push_in_an_epoch_do_not_restart_the_window(tmp_path):
    options = {"n_push": 4, "n_pull": 1000, "load_balancing": False, "start_method": "fork", "timeout": TIMEOUT}
    strategy = DownpourStrategy(reduction="mean", **options)
    flags = {"max_epochs": 5, "use_distributed_sampler": False, "num_sanity_val_steps": 0}
    (module := ShardsBySpeed()).together = multiprocessing.Barrier(4)
    [first, *_] = fit(tmp_path, module, strategy, devices=4, val=DataLoader(regression(1)), **flags)
    in_last_epoch = first["validated"][-1] - first["validated"][-2]
    assert in_last_epoch[0] / 40 == pytest.approx((10**2 + 3) / 13**2, abs=0.1)  # a restart gives 1 / 4
