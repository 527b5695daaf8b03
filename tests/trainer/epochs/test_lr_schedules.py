"""Learning-rate schedules follow the progress of the training, as under DDP, if ranks make unequal numbers of steps."""

import time
from bisect import bisect
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.faulty_fits import OnceOnly
from helpers.forked_fit import recorded
from helpers.load_balancing import Numbered, Walk, downpour, train
from helpers.waiting import LOST_AFTER, TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, Subset

from lightning_gossip import ElasticGossipStrategy, scheduler_steps

pytestmark = pytest.mark.forks

UNEVEN = (0.03, 0.01)
"""Seconds per step, for each of two ranks."""


class Scheduled(Walk):
    """Records the progress of its schedulers during and at the end of training.

    Args:
        schedule: makes a scheduler for an optimizer and a number of steps.
        rows, pauses: see :class:`Walk`.
        config: options of Lightning's for the scheduler.
    """

    def __init__(self, schedule: Any, rows: int = 160, pauses: tuple[float, ...] = UNEVEN, **config: Any) -> None:
        super().__init__(rows, pauses)
        self.schedule, self.config = schedule, {"interval": "step"} | config

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        steps = recorded(self)["estimated"] = self.trainer.estimated_stepping_batches
        return [optimizer], [{"scheduler": self.schedule(optimizer, steps), **self.config}]

    @property
    def made(self) -> int:
        return self.trainer.lr_scheduler_configs[0].scheduler.last_epoch

    def on_train_batch_end(self, *args: Any) -> None:
        recorded(self).setdefault("track", []).append((time.monotonic(), self.made))

    def on_train_end(self) -> None:
        recorded(self)["made"] = self.made
        recorded(self)["lr"] = self.trainer.optimizers[0].param_groups[0]["lr"]


def one_cycle(optimizer: Any, steps: int) -> Any:
    """Return a scheduler that raises an error if it makes too many steps."""
    return lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=steps)


def gossip(**options: Any) -> ElasticGossipStrategy:
    return ElasticGossipStrategy(start_method="fork", timeout=TIMEOUT, **options)


def check_follow(results: list[dict[str, Any]], within: float) -> None:
    """Check that the progress of all schedules always matches the number of batches trained by all ranks."""
    trained = sorted(when for result in results for when, _ in result["track"])
    for result in results:
        for when, made in result["track"]:
            assert made / result["estimated"] == pytest.approx(bisect(trained, when) / len(trained), abs=within)


def check_ends(results: list[dict[str, Any]], steps: int) -> None:
    assert [result["estimated"] for result in results] == [steps] * len(results)
    assert [result["made"] for result in results] == [steps] * len(results)


@pytest.mark.parametrize(
    ("make", "options"),
    [
        (downpour, {}),
        pytest.param(gossip, {"asynchronous": True, "load_balancing": True}, marks=pytest.mark.long),
        pytest.param(downpour, {"load_balancing": False}, marks=pytest.mark.long),
    ],
    ids=["downpour", "asynchronous", "fixed"],
)
def test_schedules_follow_the_batches_of_all_ranks(tmp_path: Path, make: Any, options: dict[str, Any]) -> None:
    # with fixed shards, the fast rank pauses for the time that it measures
    pauses, ticks = ((), (3, 1)) if options.get("load_balancing", True) else (UNEVEN, ())
    module = Scheduled(one_cycle, pauses=pauses)
    results = train(tmp_path, module, make(**options), ticks=ticks, devices=2, max_epochs=2)
    check_ends(results, 80)
    check_follow(results, within=0.15)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        {"accumulate_grad_batches": 3},
        {"frequency": 3},
        {"accumulate_grad_batches": 3, "frequency": 2},
        {"accumulate_grad_batches": 2, "limit_train_batches": 15},
    ],
    ids=str,
)
def test_schedules_at_the_end_of_epochs_equal_those_under_ddp(tmp_path: Path, options: dict[str, Any]) -> None:
    class Epochs(Scheduled):
        def on_train_epoch_end(self) -> None:
            rate = self.trainer.optimizers[0].param_groups[0]["lr"]
            recorded(self).setdefault("at", []).append((self.made, rate))

    config = {name: options[name] for name in options if name == "frequency"}
    options = {name: options[name] for name in options if name != "frequency"}
    seen = []
    for name, strategy in {"ddp": "ddp_fork", "downpour": downpour()}.items():
        (folder := tmp_path / name).mkdir()
        module = Epochs(one_cycle, 80, (0.01, 0.002), **config)
        seen.append([result["at"] for result in train(folder, module, strategy, devices=2, max_epochs=3, **options)])
    assert seen[0] == seen[1]


class Uneven(Scheduled):
    """A fixed number of batches for each rank and epoch; later epochs repeat the last numbers."""

    def __init__(self, schedule: Any, *lengths: tuple[int, ...], **config: Any) -> None:
        super().__init__(schedule, 2 * max(map(max, lengths)), (), **config)
        self.lengths = lengths
        self.allow_zero_length_dataloader_with_multiple_devices = True

    def train_dataloader(self) -> Any:
        lengths = self.lengths[min(self.trainer.current_epoch, len(self.lengths) - 1)]
        return DataLoader(Subset(Numbered(self.rows), range(2 * lengths[self.trainer.global_rank])), 2)


def test_fixed_shares_of_unequal_length(tmp_path: Path) -> None:
    results = train(
        tmp_path, Uneven(one_cycle, (8, 12)), gossip(), devices=2, use_distributed_sampler=False, max_epochs=2
    )
    assert [result["made"] for result in results] == [result["estimated"] for result in results] == [16, 24]
    # after 5 batches of each rank, half of the epoch's 20 batches are done
    assert [result["track"][4][1] for result in results] == [4, 6]


@pytest.mark.long
def test_shares_that_become_unequal_and_equal_again(tmp_path: Path) -> None:
    module = Uneven(lambda optimizer, _: lr_scheduler.ExponentialLR(optimizer, 0.9), (6, 6), (4, 9), (5, 5))
    options: dict[str, Any] = {"use_distributed_sampler": False, "reload_dataloaders_every_n_epochs": 1}
    results = train(tmp_path, module, gossip(), devices=2, max_epochs=3, **options)
    assert [result["made"] for result in results] == [15, 20]


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "options"),
    [
        (downpour, {}),
        (downpour, {"load_balancing": False}),
        (downpour, {"load_balancing": False, "epoch_ends": "first"}),
    ],
    ids=["downpour", "fixed", "first"],
)
def test_schedules_end_with_the_last_step(tmp_path: Path, make: Any, options: dict[str, Any]) -> None:
    check_ends(train(tmp_path, Scheduled(one_cycle), make(**options), devices=2, max_steps=50, max_epochs=-1), 50)


@pytest.mark.long
def test_schedules_end_with_the_last_step_of_the_longest_share(tmp_path: Path) -> None:
    module, options = Uneven(one_cycle, (8, 12)), {"max_steps": 20, "max_epochs": -1}
    check_ends(train(tmp_path, module, gossip(), devices=2, use_distributed_sampler=False, **options), 20)


def test_schedules_by_epochs_on_a_rank_without_batches(tmp_path: Path) -> None:
    module = Uneven(lambda optimizer, _: lr_scheduler.ExponentialLR(optimizer, 0.5), (0, 6), interval="epoch")
    results = train(tmp_path, module, gossip(), devices=2, use_distributed_sampler=False, max_epochs=2)
    assert [result["lr"] for result in results] == [pytest.approx(0.025)] * 2


@pytest.mark.long
def test_a_rank_without_batches_may_miss_a_metric(tmp_path: Path) -> None:
    class Logs(Uneven):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            self.log("loss", loss := super().training_step(batch, batch_idx))
            return loss

    module = Logs(
        lambda optimizer, _: lr_scheduler.ReduceLROnPlateau(optimizer), (0, 6), interval="epoch", monitor="loss"
    )
    train(tmp_path, module, gossip(), devices=2, use_distributed_sampler=False, max_epochs=2)


@pytest.mark.long
@pytest.mark.parametrize("interval", [20, 30], ids=["together", "due before the first validation"])
def test_schedules_on_a_metric_use_it_after_its_validation(tmp_path: Path, interval: int) -> None:
    def no_better(optimizer: Any, _: int) -> Any:
        return lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=1e9, threshold_mode="abs")

    module = Scheduled(no_better, monitor="val_loss", frequency=20)
    results = train(tmp_path, module, devices=2, val_check_interval=interval, max_epochs=2)
    validations = len(results[0]["validated"])
    assert results[0]["made"] == results[1]["made"] == validations >= 2
    assert results[0]["lr"] == results[1]["lr"] == pytest.approx(0.1**validations), "only the first one was better"


class Manual(Scheduled):
    automatic_optimization = False

    def training_step(self, batch: Any, batch_idx: int) -> None:
        optimizer: Any = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx))
        optimizer.step()
        for _ in range(due := scheduler_steps(self.trainer)):
            self.lr_schedulers().step()
        assert scheduler_steps(self.trainer) == due


def test_scheduler_steps_counts_the_steps_under_manual_optimization(tmp_path: Path) -> None:
    for name, strategy in {"downpour": downpour(), "ddp": "ddp_fork"}.items():
        (folder := tmp_path / name).mkdir()
        check_ends(train(folder, Manual(one_cycle, 80), strategy, devices=2, max_epochs=2), 40)


def test_scheduler_steps_on_a_rank_that_trains_one_batch_more_than_its_share(tmp_path: Path) -> None:
    """Its last batch of an epoch and its first one of the next have the same `total_batch_idx`."""
    check_ends(train(tmp_path, Manual(one_cycle, 80, pauses=()), devices=2, ticks=(7, 6), max_epochs=8), 160)


@pytest.mark.long
@pytest.mark.parametrize("devices", [2, 3])
def test_schedules_continue_from_a_checkpoint(tmp_path: Path, devices: int) -> None:
    """This includes checkpoints of 0.2, where schedulers made each rank's own steps, and due steps were not saved."""
    callbacks = [ModelCheckpoint(tmp_path, filename="{step}", every_n_train_steps=60, save_top_k=-1)]
    train(tmp_path, Scheduled(one_cycle), devices=2, callbacks=callbacks, max_epochs=2)

    def resume() -> None:
        module = Scheduled(one_cycle, pauses=(*UNEVEN, 0.01))
        results = train(tmp_path, module, devices=devices, ckpt_path=tmp_path / "step=60.ckpt", max_epochs=2)
        assert [result["made"] for result in results] == [80] * devices, "as many steps as estimated at the start"

    resume()
    if devices == 2:
        for file in (tmp_path / "step=60.ckpt.replicas").rglob("*.pt"):
            checkpoint = torch.load(file, weights_only=False)
            position = checkpoint["loops"]["fit_loop"]["epoch_loop.state_dict"].pop("lightning_gossip")
            apart = 13 if checkpoint["lightning_gossip"]["rank"] == 1 else -13
            checkpoint["lr_schedulers"][0]["last_epoch"] = position["total"] + apart
            torch.save(checkpoint, file)
        resume()


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize("load_balancing", [True, None])
def test_schedules_of_a_rank_that_is_lost_and_joins(tmp_path: Path, load_balancing: Any) -> None:
    """The other ranks train its shard of the next epoch, without additional steps of the schedule."""
    strategy = downpour(load_balancing=load_balancing, min_replicas=1, restarts=1, lost_after=LOST_AFTER)
    fault = OnceOnly(1, hook="on_train_batch_end", epoch=0, batch=5)
    module = Scheduled(one_cycle, 240, (0.02, 0.02, 0.04))
    results = train(tmp_path, module, strategy, devices=3, callbacks=[fault], max_epochs=6)
    check_ends([results[0], results[2]], 240)
    assert results[1]["made"] == 240
