"""Collectives in the user's `training_step` and callbacks, where ranks may have unequal numbers of batches."""

from __future__ import annotations

import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from helpers.load_balancing import Walk, alike, batches, downpour, train
from helpers.waiting import SOON
from lightning.pytorch.callbacks import Callback
from torch import Tensor, nn

from lightning_gossip import ElasticGossipStrategy

pytestmark = pytest.mark.forks


class Contrastive(Walk):
    """Gathers a tensor from all ranks every few steps, as a contrastive loss does.

    Args:
        every: number of steps between two collectives.
        own_group: whether to use a new process group.
    """

    def __init__(self, every: int = 1, own_group: bool = False, *args: Any) -> None:
        super().__init__(*args)
        self.every, self.own_group = every, own_group
        self.group: Any = None

    def on_train_start(self) -> None:
        self.group = dist.new_group() if self.own_group else None

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        if batch_idx % self.every == 0:
            gathered = [torch.zeros(2) for _ in range(self.trainer.world_size)]
            dist.all_gather(gathered, torch.full((2,), float(self.global_rank)), group=self.group)
            assert [int(one[0]) for one in gathered] == list(range(self.trainer.world_size))
        return super().training_step(batch, batch_idx)

    def on_train_end(self) -> None:
        self.group = None


class Probe(Callback):
    """Trains a layer of its own in DDP, between two steps.

    Args:
        every: number of batches between two updates.
        timeout: of its process group; None for torch's default group.
    """

    def __init__(self, every: int = 1, timeout: timedelta | None = None) -> None:
        self.every, self.timeout = every, timeout
        self.layer: Any = None

    def on_train_start(self, *args: Any) -> None:
        group = None if self.timeout is None else dist.new_group(timeout=self.timeout)
        layer = nn.Linear(3, 1, dtype=torch.float64)
        self.layer = nn.parallel.DistributedDataParallel(layer, process_group=group)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if batch_idx % self.every == 0:
            self.layer(batch[0]).sum().backward()

    def on_train_end(self, *args: Any) -> None:
        self.layer = None


def asynchronous(**kwargs: Any) -> ElasticGossipStrategy:
    return ElasticGossipStrategy(asynchronous=True, dealt=True, start_method="fork", **kwargs)


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "options"),
    [
        (downpour, {}),
        pytest.param(downpour, {"dealt": False}, marks=pytest.mark.long),
        pytest.param(asynchronous, {}, marks=pytest.mark.long),
    ],
    ids=["downpour", "fixed", "asynchronous"],
)
def test_ranks_with_collectives_in_their_steps_get_equal_numbers_of_batches(
    tmp_path: Path, make: Any, options: dict[str, Any]
) -> None:
    results = train(tmp_path, Contrastive(1, False, 82), make(**options), devices=3, val_check_interval=5, max_epochs=2)
    alike(results)
    assert batches(results, 1) == [14] * 3, "41 batches for three ranks, padded as under DDP"


@pytest.mark.long
@pytest.mark.parametrize("own_group", [False, True])
def test_a_rank_that_waits_for_one_without_batches_raises_an_error(tmp_path: Path, own_group: bool) -> None:
    begin = time.monotonic()
    strategy = downpour(timeout=timedelta(seconds=3))
    expected = r"Rank 1 waited 3 s .*`batch_idx` \d+ for rank 0, which has no batches left .*`dealt=False`"
    with pytest.raises(Exception, match=expected):
        train(tmp_path, Contrastive(10, own_group, 120, (0.1, 0.01)), strategy, devices=2, max_epochs=1)
    assert time.monotonic() - begin < SOON


@pytest.mark.cases("downpour")
@pytest.mark.parametrize("make", [downpour, asynchronous])
def test_ranks_with_collectives_in_callbacks_get_equal_numbers_of_batches(tmp_path: Path, make: Any) -> None:
    results = train(tmp_path, Walk(10), make(), devices=2, max_epochs=1, callbacks=[Probe()])
    assert batches(results, 0) == [3, 3], "5 samples for each rank, as under DDP"


# not a hang guard
@pytest.mark.parametrize("group", [None, pytest.param(timedelta(seconds=5), marks=pytest.mark.long)])
def test_a_callback_that_waits_for_a_rank_without_batches_raises_an_error(tmp_path: Path, group: Any) -> None:
    """A group's own timeout starts before the reported wait: rank 0 first ends its batches, and both ranks poll."""
    timeout, waited = (2, "2") if group is None else (30, "[1-5]")
    probe, strategy = Probe(5, group), asynchronous(timeout=timedelta(seconds=timeout))
    expected = rf"Rank 1 waited {waited} s .*`batch_idx` \d+ for rank 0, which has no batches left"
    with pytest.raises(Exception, match=expected):
        train(tmp_path, Walk(60, (0.1, 0.01)), strategy, devices=2, max_epochs=1, callbacks=[probe])
