"""Ranks that rejoin real `Trainer.fit` runs."""

import logging
import os
import time
from copy import deepcopy
from itertools import pairwise
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.faulty_fits import Fault, History, OnceOnly, Pace, run, stop_for, surviving
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.lightning_modules import Rich
from helpers.logged_curves import scalars
from helpers.schemes import strategy_of
from helpers.waiting import LOST_AFTER, TIMEOUT, until
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_gossip import GossipMonitor, RankTensorBoardLogger
from lightning_gossip.coordination.elastic.claims import claim_rank
from lightning_gossip.coordination.elastic.joining import OVER
from lightning_gossip.membership import elastic, state_transfer
from lightning_gossip.monitoring import run_folder

pytestmark = [pytest.mark.forks, pytest.mark.faults]


def snapshot(trainer: pl.Trainer) -> dict[str, Any]:
    """Copy all state of a rank that training changes."""
    loop: Any = trainer.fit_loop
    return {
        "module": {name: value.clone() for name, value in trainer.lightning_module.state_dict().items()},
        "optimizers": [deepcopy(optimizer.state_dict()) for optimizer in trainer.optimizers],
        "schedulers": [dict(config.scheduler.state_dict()) for config in trainer.lr_scheduler_configs],
        "steps": (
            trainer.global_step,
            loop.epoch_progress.current.processed,
            loop.epoch_loop.batch_progress.total.ready,
        ),
    }


class Snapshots(History):
    """Records the state that a donor sent, the state with which a joining rank begins, and what rank 0 broadcast."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.seen |= {"sent": None, "began": None, "seconds": None}
        self.born = time.monotonic()

    def setup(self, trainer: pl.Trainer, pl_module: pl.LightningModule, stage: str) -> None:
        own = torch.randperm(1_000_000, generator=torch.Generator().manual_seed(os.getpid()))
        self.seen["order"] = trainer.strategy.broadcast(own)[:9].tolist()

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        strategy: Any = trainer.strategy
        if strategy.coordinator.incarnation:
            self.seen["began"] = snapshot(trainer)
            self.seen["donor"] = strategy.current_run.membership._donor
            return
        served = strategy.current_run.membership.transfer.serve

        def serve(joining: Any, step: int, state: Any) -> None:
            self.seen["sent"] = snapshot(trainer)
            served(joining, step, state)

        strategy.current_run.membership.transfer.serve = serve


@pytest.mark.long
@pytest.mark.parametrize(
    ("rank", "case"),
    [
        (0, "elastic"),
        *((2, case) for case in ("elastic", "elastic, delay", "outer step", "pull, links", "asynchronous")),
    ],
)
def test_a_killed_rank_rejoins_with_the_donors_state(
    tmp_path: Path, rank: int, case: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_folder, "_handed_on", {})
    options = {"start_method": "fork", "timeout": TIMEOUT, "min_replicas": 1, "restarts": 1}
    strategy = strategy_of(case, lost_after=LOST_AFTER, **options)
    saver = ModelCheckpoint(dirpath=tmp_path / "saved", save_last=True, every_n_epochs=1)
    with caplog.at_level(logging.WARNING):
        seen = fit(
            tmp_path,
            Rich(),
            strategy,
            devices=4,
            train=DataLoader(regression(480), 4),
            val=DataLoader(regression(), 4),
            max_epochs=4,
            enable_checkpointing=True,
            enable_progress_bar=True,
            log_every_n_steps=1,
            logger=RankTensorBoardLogger(tmp_path, name="run"),
            callbacks=[Pace(), OnceOnly(rank, hook="on_train_batch_end", batch=2), GossipMonitor(1), saver],
            recorder=Snapshots(tmp_path),
        )
    joiner = seen[rank]
    donor = seen[joiner["donor"]]
    assert donor["sent"] is not None
    assert joiner["donor"] == (1 if rank == 0 else 0)
    torch.testing.assert_close(joiner["began"], donor["sent"], rtol=0, atol=0)
    for other in seen:
        torch.testing.assert_close(other["state"], seen[0]["state"], rtol=0, atol=0)
        assert set(other["members"][-1]) == {0, 1, 2, 3}
        assert other["zero"][-1] == (other is donor), "the rejoined rank does not take over rank 0's duties"
        assert other["losses"][-1] == seen[0]["losses"][-1]
        assert other["order"] == seen[0]["order"], "the order that the first rank 0 has drawn"
    assert f"rank {rank} joined at step" in "".join(donor["changes"])
    curve = scalars(tmp_path / "run" / "version_0" / f"rank_{rank}", "train_loss")
    steps = [step for step, _ in curve]
    assert steps == sorted(steps), "the curve continues"
    lost = [value for _, value in scalars(tmp_path / "run" / "version_0" / f"rank_{joiner['donor']}", "gossip/members")]
    assert (min(lost), lost[-1]) == (3, 4)
    if case == "elastic":
        caplog.clear()
        again = fit(
            tmp_path,
            Rich(),
            strategy_of(case, lost_after=LOST_AFTER, **options),
            devices=4,
            train=DataLoader(regression(480), 4),
            max_epochs=5,
            ckpt_path=tmp_path / "saved" / "last.ckpt",
            recorder=Recorder(tmp_path),
        )
        assert "not from their replicas" not in caplog.text, "all four ranks resume from their replicas"
        assert {other["step"] for other in again} == {again[0]["step"]}
        assert again[0]["step"] >= joiner["step"] + 30


@pytest.mark.long
def test_a_rank_that_was_declared_lost_rejoins(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    fault = OnceOnly(2, hook="on_train_batch_end", batch=2, act=stop_for(6))
    with caplog.at_level(logging.WARNING):
        seen = run(
            tmp_path,
            Pace(0.1),
            fault,
            lost=(),
            strategy=surviving(lost_after=3),
            train=DataLoader(regression(960), 4),
            max_epochs=3,
        )
    assert len(seen) == 4
    for other in seen:
        torch.testing.assert_close(other["state"], seen[0]["state"], rtol=0, atol=0)
    assert set(seen[0]["members"][-1]) == {0, 1, 2, 3}
    changes = seen[0]["changes"]
    assert [change.split(" at ")[0] for change in changes] == ["rank 2 lost", "rank 2 joining", "rank 2 joined"]


class DeclaresLost(Callback):
    """Rank 0 repeatedly declares rank 2 lost; rank 2 records its number of open descriptors each time it has joined.

    Args:
        folder: for the record.
        often: how often rank 2 is declared lost; then the training stops.
    """

    def __init__(self, folder: Path, often: int = 1) -> None:
        self.record, self.often = folder / "descriptors", often
        self.recorded = set[int]()

    def descriptors(self) -> list[int]:
        return [int(line) for line in self.record.read_text().split()] if self.record.exists() else []

    def on_train_batch_end(self, trainer: pl.Trainer, *args: Any) -> None:
        coordinator: Any = trainer.strategy.coordinator  # type: ignore[attr-defined]
        if trainer.global_rank == 2 and coordinator.incarnation not in self.recorded:
            self.recorded.add(coordinator.incarnation)
            with self.record.open("a") as file:
                file.write(f"{len(os.listdir('/proc/self/fd'))}\n")
        if trainer.global_rank == 0 and trainer.global_step % 10 == 5 and 2 in coordinator.members:
            trainer.should_stop = len(self.descriptors()) > self.often
            if not trainer.should_stop:
                coordinator.declare_lost(2, "declared by a test")


@pytest.mark.long
@pytest.mark.parametrize("asynchronous", [True, False])
def test_a_rank_that_rejoins_repeatedly_does_not_leak_descriptors(tmp_path: Path, asynchronous: bool) -> None:
    callback = DeclaresLost(tmp_path, often=3)
    strategy = surviving(asynchronous=asynchronous)
    run(
        tmp_path,
        Pace(0.02),
        callback,
        lost=(2,),  # it may be joining again when the others end
        strategy=strategy,
        train=DataLoader(regression(960), 4),
        max_epochs=40,
    )
    added = [after - before for before, after in pairwise(callback.descriptors())]
    assert len(added) >= 3
    # a leak adds eight or nine each time; so does once a link that gloo still tries to connect
    assert sum(added) - max(added) <= 6


@pytest.mark.long
def test_a_rank_that_joins_while_the_others_finish_gets_a_message(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 2 has already claimed its rank when the others announce the end of the training."""

    def claiming(store: Any, *args: Any) -> int:
        if (incarnation := claim_rank(store, *args)) > 0:
            until(lambda: bool(store.check([OVER])))
        return incarnation

    monkeypatch.setattr(elastic, "claim_rank", claiming)
    run(tmp_path, DeclaresLost(tmp_path), lost=(2,), max_epochs=2)
    assert "rank 2: the run is over: no checkpoint was saved" in capfd.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize("hook", ["setup", "on_fit_start", "on_train_start", "on_train_batch_start"])
def test_rank_0_rejoins_after_it_was_lost_before_its_first_step(tmp_path: Path, hook: str) -> None:
    """Any remaining rank can give a joining rank the information that it needs."""
    fault = OnceOnly(0, hook=hook, epoch=0)
    seen = run(tmp_path, Pace(), fault, lost=(), strategy=surviving(restarts=1), train=DataLoader(regression(960), 4))
    assert len(seen) == 4
    for other in seen:
        torch.testing.assert_close(other["state"], seen[0]["state"], rtol=0, atol=0)
        assert set(other["members"][-1]) == {0, 1, 2, 3}
    assert [change.split(" at ")[0] for change in seen[1]["changes"]] == [
        "rank 0 lost",
        "rank 0 joining",
        "rank 0 joined",
    ]


@pytest.mark.long
def test_a_rank_that_joins_too_late_gets_a_message_even_without_rank_0(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """Rank 2 is stopped while the others finish; rank 0 is lost before it announces the end."""
    asleep = Fault(2, hook="on_train_batch_end", batch=2, act=stop_for(12))
    killed = Fault(0, hook="on_train_end", epoch=4)
    run(tmp_path, asleep, killed, lost=(0, 2), strategy=surviving(lost_after=3))
    assert "rank 2: the run is over: no checkpoint was saved" in capfd.readouterr().err


@pytest.mark.long
def test_a_rank_joins_again_after_it_received_a_corrupted_state(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    checksum, sent = state_transfer._checksum, tmp_path / "sent"

    def wrong_at_first(piece: Tensor) -> int:
        first = not sent.exists()
        sent.touch()
        return checksum(piece) ^ first

    monkeypatch.setattr(state_transfer, "_checksum", wrong_at_first)
    with caplog.at_level(logging.WARNING):
        seen = run(
            tmp_path,
            Pace(),
            OnceOnly(2, hook="on_train_batch_end", batch=2),
            lost=(),
            strategy=surviving(restarts=1),
            train=DataLoader(regression(480), 4),
        )
    changes = [change.split(" at ")[0] for change in seen[0]["changes"]]
    assert changes == ["rank 2 lost", "rank 2 joining", "rank 2 left", "rank 2 joining", "rank 2 joined"]


class Wider(Linear):
    """Has another model in a process that rejoins."""

    def setup(self, stage: str) -> None:
        strategy: Any = self.trainer.strategy
        if strategy.coordinator.incarnation:
            self.more = nn.Linear(3, 2)


@pytest.mark.long
def test_a_joining_rank_with_a_different_model_is_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    fault = OnceOnly(2, hook="on_train_batch_end", batch=2)
    with caplog.at_level(logging.WARNING):
        seen = run(
            tmp_path,
            Pace(),
            fault,
            lost=(2,),
            strategy=surviving(restarts=1),
            module=Wider(),
            train=DataLoader(regression(240), 4),
        )
    assert [set(other["members"][-1]) for other in seen] == [{0, 1, 3}] * 3
    assert "rank 2 cannot join: it differs from those that train. parameter 'more.weight' is" in caplog.text
