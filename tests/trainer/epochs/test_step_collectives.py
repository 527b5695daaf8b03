"""Collectives in the user's `training_step` and callbacks, where ranks may have unequal numbers of batches."""

import multiprocessing
from datetime import timedelta
from itertools import chain, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from helpers.load_balancing import Walk, alike, batches, downpour, train
from helpers.waiting import LIMIT, TIMEOUT
from lightning.pytorch.callbacks import Callback
from torch import Tensor, nn

from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.trainer.epochs import step_collectives

pytestmark = pytest.mark.forks

SECONDS = int(TIMEOUT.total_seconds())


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


class FallsBehind(Callback):
    """Holds rank 0 at the end of the batch ``after``, until rank 1 begins the batch ``until``."""

    def __init__(self, after: int, until: int) -> None:
        self.after, self.until, self.is_behind = after, until, multiprocessing.Event()

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, batch_idx: int) -> None:
        if (trainer.global_rank, batch_idx) == (1, self.until):
            self.is_behind.set()

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if (trainer.global_rank, batch_idx) == (0, self.after):
            assert self.is_behind.wait(LIMIT)


def let_the_wait_last(monkeypatch: pytest.MonkeyPatch, seconds: int) -> None:
    """Replace the clock that times a stalled collective. It stops halfway, so a rank that gives up early says so."""
    readings = chain([0, seconds / 2, seconds / 2], repeat(seconds + 0.25))
    monkeypatch.setattr(step_collectives, "time", SimpleNamespace(monotonic=lambda: 1000 + next(readings)))


def asynchronous(**kwargs: Any) -> ElasticGossipStrategy:
    return ElasticGossipStrategy(asynchronous=True, load_balancing=True, start_method="fork", **kwargs)


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "options"),
    [
        (downpour, {}),
        (downpour, {"load_balancing": False}),
        (asynchronous, {}),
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
def test_a_rank_that_waits_for_one_without_batches_raises_an_error(tmp_path, monkeypatch, own_group):
    let_the_wait_last(monkeypatch, SECONDS)
    strategy, module = downpour(timeout=timedelta(seconds=SECONDS)), Contrastive(10, own_group, 120)
    expected = (
        rf"Rank 1 waited {SECONDS} s .*`batch_idx` 30 for rank 0, which has no batches left .*`load_balancing=True`"
    )
    with pytest.raises(Exception, match=expected):
        train(tmp_path, module, strategy, devices=2, max_epochs=1, callbacks=[FallsBehind(20, 30)])


@pytest.mark.cases("downpour")
@pytest.mark.parametrize("make", [downpour, asynchronous])
def test_ranks_with_collectives_in_callbacks_get_equal_numbers_of_batches(tmp_path: Path, make: Any) -> None:
    results = train(tmp_path, Walk(10), make(), devices=2, max_epochs=1, callbacks=[Probe()])
    assert batches(results, 0) == [3, 3], "5 samples for each rank, as under DDP"


# not a hang guard
@pytest.mark.parametrize("group", [None, pytest.param(timedelta(seconds=5), marks=pytest.mark.long)])
def test_a_callback_that_waits_for_a_rank_without_batches_raises_an_error(tmp_path, monkeypatch, group):
    """The wait ends after the strategy's timeout, or earlier after that of the callback's own group."""
    let_the_wait_last(monkeypatch, waited := SECONDS if group is None else group.seconds)
    strategy = asynchronous(timeout=timedelta(seconds=SECONDS))
    expected = rf"Rank 1 waited {waited} s .*`batch_idx` 15 for rank 0, which has no batches left"
    with pytest.raises(Exception, match=expected):
        train(tmp_path, Walk(60), strategy, devices=2, max_epochs=1, callbacks=[Probe(5, group), FallsBehind(10, 15)])
