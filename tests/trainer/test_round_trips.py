"""Small values travel with a barrier, and are what torch's collectives would give; a fit needs few of either."""

import math
import threading
from collections import Counter
from functools import partial
from pathlib import PurePath

import pytest
import torch
import torch.distributed as dist
from forked import Linear, fit, recorded, regression
from torch.utils.data import DataLoader

from lightning_gossip import LocalSGDStrategy
from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator

pytestmark = pytest.mark.forks

MEMBERSHIPS = pytest.mark.parametrize("min_replicas", [None, 1], ids=["fixed", "elastic"])


@pytest.fixture
def waits(monkeypatch):
    """Count the training thread's barriers, votes and collectives."""
    counted = Counter()

    def count(owner, name, kind):
        function = getattr(owner, name)

        def counting(*arguments, **options):
            counted[kind] += threading.current_thread() is threading.main_thread()
            return function(*arguments, **options)

        monkeypatch.setattr(owner, name, counting)

    count(Coordinator, "barrier", "barriers")
    count(ElasticCoordinator, "agree", "votes")
    for name in ("allreduce", "allgather", "broadcast", "barrier", "alltoall_base"):
        count(dist.ProcessGroup, name, "collectives")
    return counted


class Shares(Linear):
    def __init__(self, waits):
        super().__init__()
        self.waits = waits

    def on_train_start(self):
        strategy, rank = self.trainer.strategy, self.global_rank
        before = self.waits["collectives"]
        numbers = [torch.tensor(rank + 0.25), torch.tensor([rank**2]), torch.tensor(0.1 * rank, dtype=torch.float64)]
        small = [strategy.reduce(x.clone(), reduce_op=op) for x in numbers for op in ("mean", "sum", "min", "max")]
        texts = [strategy.broadcast({"rank": (rank,)}, src=2), strategy.broadcast(rank or PurePath(), src=1)]
        recorded(self)["collectives"] = self.waits["collectives"] - before
        others = [torch.tensor(math.nan if rank == 1 else 0.0), torch.full((2,), rank + 0.0), torch.tensor(rank).half()]
        recorded(self)["tensors"] = small + [strategy.reduce(x) for x in others]
        recorded(self)["objects"] = [*texts, strategy.broadcast(PurePath(str(rank))), strategy.broadcast("a" * 9999)]


@MEMBERSHIPS
def test_reductions_and_broadcasts_give_what_ddp_gives(tmp_path, waits, min_replicas):
    train = partial(fit, tmp_path, Shares(waits), devices=3, max_steps=1)
    expected = train("ddp_fork")
    ranks = train(LocalSGDStrategy(period=1, min_replicas=min_replicas, start_method="fork"))
    for rank, ddp in zip(ranks, expected, strict=True):
        torch.testing.assert_close(rank["tensors"], ddp["tensors"], rtol=1e-15, atol=0, equal_nan=True)
        assert rank["objects"] == ddp["objects"]
        assert rank["collectives"] == 0 < ddp["collectives"]


class Phases(Linear):
    """Records the waits of the start with its sanity check, of the steps, of a validation and of a checkpoint."""

    def __init__(self, waits):
        super().__init__()
        self.waits = waits

    def ends(self, phase):
        recorded(self)[phase] = self.waits.total()
        self.waits.clear()

    def on_train_epoch_start(self):
        self.ends("start")

    def on_validation_model_zero_grad(self):
        if not self.trainer.sanity_checking:
            self.ends("steps")

    def on_train_epoch_end(self):
        self.ends("validation")

    def on_train_end(self):
        self.ends("checkpoint and end")


@pytest.mark.cases("fixed-2", "elastic-2")
@pytest.mark.parametrize("ranks", [2, 8])
@MEMBERSHIPS
def test_a_fit_waits_for_the_others_a_bounded_number_of_times(tmp_path, waits, min_replicas, ranks):
    """A barrier and a vote take one round trip; gloo's collectives take one or more."""
    strategy = LocalSGDStrategy(period="auto", min_replicas=min_replicas, start_method="fork")
    options = {"max_epochs": 1, "val": DataLoader(regression(), 4), "enable_checkpointing": True, "logger": True}
    for rank in fit(tmp_path, Phases(waits), strategy, devices=ranks, **options):
        found = {phase: rank[phase] for phase in ("start", "validation", "checkpoint and end")}
        most = (40, 14, 37) if min_replicas else (30, 12, 34)
        assert all(n <= limit for n, limit in zip(found.values(), most, strict=True)), found
