"""Real `Trainer.fit` runs that lose ranks and continue."""

import logging
import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from helpers.faulty_fits import Fault, KilledWhileItWrites, check, run, stop_for, surviving
from helpers.forked_fit import Linear, fit, regression
from helpers.logged_curves import scalars
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy, GossipMonitor, RankTensorBoardLogger
from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.monitoring import run_folder
from lightning_gossip.tools.event_files import read_run
from lightning_gossip.tools.report import curves as report_plots

pytestmark = [pytest.mark.forks, pytest.mark.faults]


@pytest.mark.cases("(0, 1, 3)")
@pytest.mark.parametrize("lost", [(2,), (0,), (0, 1), (0, 1, 3)], ids=str)
def test_the_remaining_ranks_continue(tmp_path: Path, lost: tuple[int, ...], caplog: pytest.LogCaptureFixture) -> None:
    left = tuple(rank for rank in range(4) if rank not in lost)
    fault = Fault(*lost, hook="on_train_batch_end", batch=2)
    with caplog.at_level(logging.WARNING):
        survivors = run(tmp_path, fault, lost=lost)
    check(survivors, left)
    for rank in lost:
        assert f"rank {rank}: its process" in caplog.text
        assert "was killed by SIGKILL" in caplog.text


AT_OTHER_POINTS = (
    "on_validation_batch_start",
    "on_validation_start",
    "on_validation_end",
    "on_train_epoch_end",
    "on_save_checkpoint",
)


@pytest.mark.long
@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("point", AT_OTHER_POINTS)
def test_the_remaining_ranks_continue_if_one_is_killed_at(tmp_path: Path, point: str, rank: int) -> None:
    fault = Fault(rank, hook=point)
    left = tuple(k for k in range(4) if k != rank)
    saving = ModelCheckpoint(tmp_path, filename="{epoch}", monitor="val_loss", save_top_k=2, save_last=True)
    survivors = run(tmp_path, fault, saving, lost=(rank,), enable_checkpointing=True)
    check(survivors, left, at_once=False)
    names = {path.name for path in tmp_path.glob("*.ckpt")}
    assert names == {"epoch=2.ckpt", "epoch=3.ckpt", "last.ckpt"}
    for name in names:
        entry = torch.load(tmp_path / name, weights_only=True)[KEY]
        replicas = tmp_path / f"{name}.replicas" / entry["save_id"]
        assert (
            {path.name for path in replicas.iterdir()}
            == {f"rank_{k}.pt" for k in left}
            == {f"rank_{k}.pt" for k in entry["ranks"]}
        )


@pytest.mark.long
def test_the_next_rank_repeats_a_save_if_the_writing_rank_is_killed(tmp_path: Path) -> None:
    saving = ModelCheckpoint(tmp_path, filename="{epoch}", save_top_k=-1)
    strategy = surviving(checkpoint_io=KilledWhileItWrites())
    survivors = run(tmp_path, saving, lost=(0,), strategy=strategy, enable_checkpointing=True)
    check(survivors, (1, 2, 3), at_once=False)
    entry = torch.load(tmp_path / "epoch=1.ckpt", weights_only=True)[KEY]
    assert entry["ranks"] == [1, 2, 3]
    assert len(list(tmp_path.glob("*.ckpt"))) == 4


@pytest.mark.long
def test_a_checkpoint_of_the_remaining_ranks_resumes_exactly_on_as_many_ranks(tmp_path: Path) -> None:
    first, resumed = tmp_path / "first", tmp_path / "resumed"
    first.mkdir()
    resumed.mkdir()
    saving = ModelCheckpoint(first, filename="{epoch}", save_top_k=-1)
    fault = Fault(1, hook="on_train_batch_end", epoch=0, batch=2)
    options: dict[str, Any] = {"evaluate": "replica", "period": 2, "delay": 1}
    strategy = surviving(**options)
    survivors = run(first, fault, saving, lost=(1,), strategy=strategy, enable_checkpointing=True)
    again = fit(
        resumed,
        Linear(),
        ElasticGossipStrategy(start_method="fork", **options),
        devices=3,
        train=DataLoader(regression(96), 4),
        val=DataLoader(regression(), 4),
        max_epochs=4,
        ckpt_path=str(first / "epoch=1.ckpt"),
    )
    for seen, other in zip(survivors, again, strict=True):
        torch.testing.assert_close(seen["state"], other["state"], rtol=0, atol=0)
        assert seen["step"] == other["step"]


@pytest.mark.long
def test_too_few_replicas_end_the_run_and_the_error_names_lost_ranks(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    faults = (
        Fault(2, hook="on_train_batch_end", epoch=0, batch=2),
        Fault(3, hook="on_train_batch_end", epoch=1, batch=2),
    )
    with pytest.raises(RuntimeError, match="no rank came to the end of the run"):
        run(tmp_path, *faults, lost=(), strategy=surviving(min_replicas=3))
    text = "2 of 4 replicas are left, fewer than `min_replicas=3`: rank 2 lost at step "
    assert caplog.text.count(text) == 2
    assert "; rank 3 lost at step " in caplog.text


class Boom(Linear):
    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        if self.global_rank == 1 and self.trainer.current_epoch == 1 and batch_idx == 3:
            raise ValueError("boom")
        return super().training_step(batch, batch_idx)


@pytest.mark.long
def test_a_rank_that_raises_an_exception_leaves_the_run(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    survivors = run(tmp_path, lost=(1,), module=Boom())
    check(survivors, (0, 2, 3))
    assert "ValueError: boom" in caplog.text
    assert survivors[0]["changes"] == ["rank 1 left at step 10 (ValueError: boom)"]


def test_a_rank_that_receives_sigterm_leaves_the_run(tmp_path: Path) -> None:
    fault = Fault(2, hook="on_train_batch_end", batch=2, act=lambda: os.kill(os.getpid(), signal.SIGTERM))
    survivors = run(tmp_path, fault, lost=(2,))
    check(survivors, (0, 1, 3))
    assert survivors[0]["changes"] == ["rank 2 left at step 9 (it received SIGTERM)"]


@pytest.mark.long
def test_a_rank_that_pauses_briefly_is_not_lost(tmp_path: Path) -> None:
    fault = Fault(2, hook="on_train_batch_end", batch=2, act=stop_for(4))
    survivors = run(tmp_path, fault, lost=(), strategy=surviving(lost_after=10))
    assert [seen["members"] for seen in survivors] == [[(0, 1, 2, 3)] * 4] * 4


@pytest.mark.long
def test_a_rank_that_is_stopped_too_long_is_lost_and_gets_a_message(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """When it continues, the others have finished, and it gets this message.

    test_joining covers ranks that can still join.
    """
    fault = Fault(2, hook="on_train_batch_end", batch=2, act=stop_for(12))
    survivors = run(tmp_path, fault, lost=(2,), strategy=surviving(lost_after=3))
    check(survivors, (0, 1, 3))
    assert "(no sign of life for 3 s)" in survivors[0]["changes"][0]
    assert "rank 2: the run is over: no checkpoint was saved" in capfd.readouterr().err


@pytest.mark.long
def test_data_loader_workers_of_a_dead_rank_end(tmp_path: Path) -> None:
    loader = DataLoader(regression(96), 4, num_workers=1, persistent_workers=True)
    fault = Fault(0, hook="on_train_batch_end", batch=2)
    check(run(tmp_path, fault, lost=(0,), train=loader), (1, 2, 3))


class OwnCollectives(Linear):
    """Uses its own process groups in a validation."""

    def on_validation_epoch_end(self) -> None:
        group: Any = dist.new_group()
        ones = torch.ones(1)
        dist.all_reduce(ones, group=group)
        assert int(ones) == dist.get_world_size() == len(self.trainer.strategy.members)  # type: ignore[attr-defined]


@pytest.mark.long
def test_user_process_groups_work_after_a_rank_is_lost(tmp_path: Path) -> None:
    fault = Fault(0, hook="on_train_batch_end", batch=2)
    check(run(tmp_path, fault, lost=(0,), module=OwnCollectives()), (1, 2, 3))


@pytest.mark.long
def test_loggers_keep_their_folders_and_reports_mark_the_lost_rank(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LIGHTNING_GOSSIP_RUN_FOLDERS", "{}")
    monkeypatch.setattr(run_folder, "_handed_on", {})
    loggers = [TensorBoardLogger(tmp_path, name="plain"), RankTensorBoardLogger(tmp_path, name="ranks")]
    loggers.append(CSVLogger(tmp_path, name="later"))
    fault = Fault(0, hook="on_train_batch_end", batch=2)
    survivors = run(tmp_path, fault, GossipMonitor(every_n_steps=2), lost=(0,), logger=loggers)
    check(survivors, (1, 2, 3))
    assert os.listdir(tmp_path / "plain") == os.listdir(tmp_path / "later") == ["version_0"]
    assert [value for _, value in scalars(tmp_path / "plain" / "version_0", "val_loss")] == [
        pytest.approx(loss) for loss in survivors[0]["losses"]
    ], "logged by rank 0, and by rank 1 after it took over"
    followed = read_run(tmp_path / "ranks" / "version_0")
    for rank in (1, 2, 3):
        assert [value for _, value in scalars(tmp_path / "ranks" / "version_0" / f"rank_{rank}", "gossip/members")][
            -1
        ] == 3
    [(_, step)] = report_plots.changes([followed], "step")
    assert 8 <= step < 14, "a report marks the lost rank at this step"


@pytest.mark.long
def test_more_replicas_than_ranks_are_refused_at_set_up(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="no rank came to the end"):
        run(tmp_path, lost=(), strategy=surviving(min_replicas=5))
