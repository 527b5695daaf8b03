"""A `fit` on nodes with several ranks starts and validates in two levels."""

import os
import signal

import lightning.pytorch as pl
import pytest
import torch
from helpers.on_device import Accelerator, needs_nccl, on_device
from helpers.own_nodes import logs_of, run_nodes
from helpers.waiting import LOST_AFTER, TIMEOUT
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader

from benchmarks.shared.trainer import make_trainer
from lightning_gossip import LocalSGDStrategy
from lightning_gossip.coordination.two_levels import TwoLevels

pytestmark = pytest.mark.forks


class Square(pl.LightningModule):
    """Starts with other weights on each rank, and keeps those that it trains and validates."""

    def __init__(self, rank, shards=False):
        super().__init__()
        torch.manual_seed(rank)
        self.layer, self.shards, self.seen = nn.Linear(256, 256, bias=False), shards, {}

    def configure_model(self):
        if self.shards:
            fully_shard(self.layer, mesh=self.device_mesh["member"])

    def note(self, moment):
        weight = self.layer.weight.detach()
        self.seen[moment] = (weight.full_tensor() if isinstance(weight, DTensor) else weight).cpu().clone()

    def on_train_start(self):
        self.note("start")

    def training_step(self, batch, index):
        return self.layer(batch).square().mean()

    def on_train_batch_end(self, *_):
        self.note("replica")

    def validation_step(self, batch, index):
        self.note("validated")

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=2e-4)


def train(folder, layout, before=lambda rank: None, shards=False, accelerator="cpu", **arguments):
    """Return what each rank has seen in a `fit` that ends before its first round."""

    def body(rank):
        module = Square(rank, shards)
        for name in ("mean", "broadcast_"):
            setattr(TwoLevels, name, noting(getattr(TwoLevels, name), module.seen))
        before(rank)
        strategy = LocalSGDStrategy(period=100, timeout=TIMEOUT, **arguments)
        place = {"accelerator": accelerator, "devices": layout.count(layout[rank]), "num_nodes": len(set(layout))}
        data = DataLoader(torch.randn(2, 256))
        make_trainer(strategy=strategy, max_epochs=1, **place).fit(module, data, data)
        return module.seen

    return run_nodes(folder, layout, body)


def noting(method, seen):
    def noted(*arguments):
        seen[method.__name__] = True
        return method(*arguments)

    return noted


def check(folder, ranks, error=1e-4):
    """All ranks have validated the same bits, which differ from their mean by ``error`` times its movement."""
    assert None not in ranks, logs_of(folder, ranks.index(None))
    first = ranks[0]
    for seen in ranks:
        assert seen["mean"]
        assert torch.equal(seen["start"], first["start"])
        assert torch.equal(seen["validated"], first["validated"])
    mean = torch.stack([seen["replica"] for seen in ranks]).double().mean(0)
    assert (first["validated"] - mean).norm() < error * (mean - first["start"]).norm()


@pytest.mark.cases("aab-{}")
@pytest.mark.parametrize(
    ("layout", "arguments"),
    [
        ("aab", {}),
        ("aabbb", {"wire_dtype": "int4"}),
        ("aabb", {"replica_size": "node"}),
        ("aabb", {"replica_size": "node", "wire_dtype": "int4"}),
        ("aabb", {"min_replicas": 2}),
    ],
    ids=str,
)
def test_ranks_start_from_the_first_and_validate_their_mean(tmp_path, layout, arguments):
    ranks = train(tmp_path, layout, **arguments)
    check(tmp_path, ranks, 0.15 if "wire_dtype" in arguments else 1e-4)
    assert all(seen["broadcast_"] for seen in ranks)
    assert torch.equal(ranks[0]["start"], Square(0).layer.weight)


@pytest.mark.long
def test_shards_of_several_replicas_on_a_node_take_two_levels(tmp_path):
    check(tmp_path, train(tmp_path, "aaaabb", shards=True, replica_size=2))


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize(("lost", "swaps"), [(0, 0), (1, 1), (3, 2), (2, 3)])
def test_survivors_repeat_a_mean_in_which_a_rank_is_lost(tmp_path, lost, swaps):
    def die_in_the_mean(rank):
        mean, swap = TwoLevels.mean, TwoLevels._swap
        remaining = iter(range(swaps))

        def last_swap(*arguments):
            if next(remaining, None) is None:
                os.kill(os.getpid(), signal.SIGKILL)
            return swap(*arguments)

        def last_mean(*arguments):
            TwoLevels._swap = last_swap
            return mean(*arguments)

        if rank == lost:
            TwoLevels.mean = last_mean

    ranks = train(tmp_path, "aabbb", die_in_the_mean, min_replicas=2, lost_after=LOST_AFTER)
    assert ranks.pop(lost) is None
    check(tmp_path, ranks)


@pytest.mark.long
@pytest.mark.device
@pytest.mark.parametrize("wire_dtype", [None, "int4"])
@pytest.mark.parametrize("backend", [None, pytest.param("nccl", marks=needs_nccl(3))])
def test_ranks_on_devices_validate_their_mean(tmp_path, backend, wire_dtype):
    options = {"process_group_backend": backend, "wire_dtype": wire_dtype}
    ranks = on_device(lambda: train(tmp_path, "aab", accelerator=Accelerator(), **options), piece=None)
    check(tmp_path, ranks, 0.15 if wire_dtype else 1e-4)
