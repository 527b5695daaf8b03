"""Small values travel with a barrier, and are what torch's collectives would give; a fit needs few of either."""

import math
from functools import partial
from pathlib import PurePath

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.round_trips import RoundTrips, longest
from helpers.schemes import SCHEMES, strategy_of
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_gossip import LocalSGDStrategy
from lightning_gossip.tools.plan.speedup import START_TRIPS, VALIDATION_TRIPS

pytestmark = pytest.mark.forks

MEMBERSHIPS = pytest.mark.parametrize("min_replicas", [None, 1], ids=["fixed", "elastic"])


@pytest.fixture
def trips(monkeypatch):
    return RoundTrips(monkeypatch)


class Shares(Linear):
    def __init__(self, trips):
        super().__init__()
        self.trips = trips

    def on_train_start(self):
        strategy, rank = self.trainer.strategy, self.global_rank
        self.trips.take()
        numbers = [torch.tensor(rank + 0.25), torch.tensor([rank**2]), torch.tensor(0.1 * rank, dtype=torch.float64)]
        small = [strategy.reduce(x.clone(), reduce_op=op) for x in numbers for op in ("mean", "sum", "min", "max")]
        texts = [strategy.broadcast({"rank": (rank,)}, src=2), strategy.broadcast(rank or PurePath(), src=1)]
        recorded(self)["collectives"] = sum(trip in ("allreduce", "broadcast") for trip in self.trips.take())
        others = [torch.tensor(math.nan if rank == 1 else 0.0), torch.full((2,), rank + 0.0), torch.tensor(rank).half()]
        recorded(self)["tensors"] = small + [strategy.reduce(x) for x in others]
        recorded(self)["objects"] = [*texts, strategy.broadcast(PurePath(str(rank))), strategy.broadcast("a" * 9999)]


@pytest.mark.long
@MEMBERSHIPS
def test_reductions_and_broadcasts_give_what_ddp_gives(tmp_path, trips, min_replicas):
    train = partial(fit, tmp_path, Shares(trips), devices=3, max_steps=1)
    expected = train("ddp_fork")
    ranks = train(LocalSGDStrategy(period=1, min_replicas=min_replicas, start_method="fork"))
    for rank, ddp in zip(ranks, expected, strict=True):
        torch.testing.assert_close(rank["tensors"], ddp["tensors"], rtol=1e-15, atol=0, equal_nan=True)
        assert rank["objects"] == ddp["objects"]
        assert rank["collectives"] == 0 < ddp["collectives"]


class Phases(Linear):
    """Records the round trips of the start with its sanity check, and of the phases of the last epoch."""

    def __init__(self, trips):
        super().__init__()
        self.trips = trips
        self.register_buffer("large", torch.ones(512))  # the files of a save share it
        self.unseeded = torch.nn.ParameterList(torch.zeros(2) for _ in range(20))

    def ends(self, phase):
        recorded(self).setdefault(phase, []).extend(self.trips.take())

    def setup(self, stage):
        for parameter in self.unseeded:
            parameter.data += self.global_rank

    def training_step(self, batch, batch_idx):
        self.log("loss", loss := super().training_step(batch, batch_idx))
        return loss

    def on_train_batch_end(self, *_):
        # with `min_replicas`, the first step publishes the start for processes that join later
        self.ends("steps" if "start" in recorded(self) else "start")

    def on_validation_model_zero_grad(self):
        if not self.trainer.sanity_checking:
            self.ends("last batches")

    def on_train_epoch_end(self):
        self.ends("validation")


class Saving(ModelCheckpoint):
    def on_train_epoch_end(self, trainer, pl_module):
        super().on_train_epoch_end(trainer, pl_module)
        pl_module.ends("checkpoint")


def counted(tmp_path, trips, strategy, ranks=2):
    train, val = DataLoader(regression(80 * ranks), 2), DataLoader(regression(), 4)
    options = {"max_epochs": 1, "enable_checkpointing": True, "logger": True, "callbacks": [Saving()]}
    found = fit(tmp_path, Phases(trips), strategy, devices=ranks, train=train, val=val, **options)
    return {phase: longest(found, phase) for phase in ("start", "steps", "last batches", "validation", "checkpoint")}


BOUNDS = {"start": 40, "steps": 0, "validation": 15, "checkpoint": 15}


@pytest.mark.long
@pytest.mark.parametrize("load_balancing", [None, True])
@pytest.mark.parametrize("ranks", [2, 8])
@MEMBERSHIPS
def test_a_fit_by_the_clock_takes_few_round_trips(tmp_path, trips, min_replicas, ranks, load_balancing):
    found = counted(
        tmp_path, trips, strategy_of("local sgd, auto", min_replicas=min_replicas, load_balancing=load_balancing), ranks
    )
    for phase, most in BOUNDS.items():
        assert len(found[phase]) <= most * (2 if min_replicas else 1), (phase, found[phase])
    if (
        not min_replicas
    ):  # the planner counts the most: the start without `load_balancing=True`, and an epoch's end on demand
        start, rest = len(found.pop("start")), sum(map(len, found.values()))
        assert 0 <= START_TRIPS - start <= (2 if load_balancing else 1), "the planner counts others"
        assert rest == VALIDATION_TRIPS if load_balancing else rest <= VALIDATION_TRIPS, "the planner counts others"


@pytest.mark.cases("elastic, delay", "asynchronous")
@pytest.mark.parametrize("scheme", SCHEMES)
def test_no_scheme_has_a_round_trip_in_a_step(tmp_path, trips, scheme):
    found = counted(tmp_path, trips, strategy_of(scheme))
    for phase, most in BOUNDS.items():
        assert len(found[phase]) <= most, (phase, found[phase])


def test_a_save_ends_with_a_barrier_after_what_a_subclass_adds(tmp_path):
    class Adding(LocalSGDStrategy):
        def save_checkpoint(self, *arguments, **options):
            super().save_checkpoint(*arguments, **options)
            self.saved_at = self.coordinator.round_trips

    class Saves(Linear):
        def on_train_epoch_end(self):
            self.trainer.save_checkpoint(tmp_path / "last.ckpt")
            recorded(self)["barriers"] = self.trainer.strategy.coordinator.round_trips - self.trainer.strategy.saved_at

    ranks = fit(tmp_path, Saves(), Adding(period=2, start_method="fork"), max_epochs=1)
    assert [rank["barriers"] for rank in ranks] == [1, 1]


@pytest.mark.cases("elastic, 16 bits")
@pytest.mark.parametrize("scheme", ["elastic, 16 bits", "diloco", "downpour"])
def test_a_sanity_check_copies_no_equal_replicas(tmp_path, scheme):
    class Looking(Linear):
        def on_validation_epoch_end(self):
            recorded(self).setdefault("copies", []).append(len(self.trainer.strategy.running.consensus.swap.copies()))

    for rank in fit(tmp_path, Looking(), strategy_of(scheme), val=DataLoader(regression(), 4), max_epochs=1):
        assert rank["copies"][0] == 0 < rank["copies"][1]
