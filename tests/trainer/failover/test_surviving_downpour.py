"""Real `Trainer.fit` runs with a parameter server: they continue without lost workers, but end if a shard is lost."""

import os
import signal
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from faulty_downpour import (
    Constant,
    check_resume,
    check_server,
    constant,
    downpour,
    flat,
    train,
)
from helpers.checkpoint_files import replica_of as replica
from helpers.faulty_fits import STEPS, Fault, KilledWhileItWrites, stop_for
from helpers.process_list import is_running
from helpers.waiting import SOON, until
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch import Tensor

from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.parameter_server.exchange import DownpourExchange
from lightning_gossip.parameter_server.server.process import ShardProcess

pytestmark = [pytest.mark.forks, pytest.mark.faults]


def made(folder: Path, rank: int) -> np.ndarray:
    """Return the rank's updates, one row per step."""
    return np.fromfile(folder / f"made_{rank}.0").reshape(-1, 4)


def check(folder: Path, survivors: list[Any], left: tuple[int, ...], steps: bool = True) -> None:
    """Check that the server has all updates of the remaining ranks, and the lost ranks' pushes that reached a shard."""
    assert len(survivors) == len(left)
    lost = [rank for rank in range(4) if rank not in left]
    for seen in survivors:
        assert seen["members"][-1] == left
        assert not steps or seen["steps"][-1] == 2 * STEPS + 2 * (-(-24 // len(left)))
        assert seen["losses"] == survivors[0]["losses"]
        torch.testing.assert_close(seen["state"], survivors[0]["state"], rtol=0, atol=0)
    check_server(folder, flat(survivors[0]["state"]), {f"{k}.0" for k in lost if (folder / f"made_{k}.0").exists()})


@pytest.mark.cases("(0,)")
@pytest.mark.parametrize("lost", [(2,), (0,), (0, 1), (0, 1, 3)], ids=str)
def test_the_remaining_ranks_continue(tmp_path: Path, lost: tuple[int, ...]) -> None:
    left = tuple(rank for rank in range(4) if rank not in lost)
    survivors = train(tmp_path, Fault(*lost, hook="on_train_batch_end", batch=2), lost=lost)
    check(tmp_path, survivors, left)
    assert list(tmp_path.glob("shard_*"))


@pytest.mark.long
@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("point", ["on_validation_start", "on_validation_end", "on_save_checkpoint"])
def test_the_remaining_ranks_continue_if_one_is_killed_at(tmp_path: Path, point: str, rank: int) -> None:
    fault = Fault(rank, hook=point)
    left = tuple(k for k in range(4) if k != rank)
    saving = ModelCheckpoint(tmp_path, filename="{epoch}", save_top_k=-1)
    survivors = train(tmp_path, fault, saving, lost=(rank,), enable_checkpointing=True)
    check(tmp_path, survivors, left)
    entry = torch.load(tmp_path / "epoch=1.ckpt", weights_only=True)[KEY]
    assert entry["ranks"] == list(left)
    states = [replica(tmp_path / "epoch=1.ckpt", k)[KEY]["state"] for k in left]
    assert ["server" in state for state in states] == [True, False, False]


class DiesBeforeTheStart(Callback):
    """Rank 0 starts the shards, and dies before a worker connects to them."""

    def on_sanity_check_start(self, trainer: Any, pl_module: Any) -> None:
        if trainer.global_rank == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_sanity_check_end(self, trainer: Any, pl_module: Any) -> None:
        time.sleep(5)


@pytest.mark.long
def test_shards_wait_for_workers_if_the_rank_that_started_them_is_killed(tmp_path: Path) -> None:
    survivors = train(tmp_path, DiesBeforeTheStart(), lost=(0,))
    check(tmp_path, survivors, (1, 2, 3), steps=False)


@pytest.mark.long
@pytest.mark.parametrize("min_replicas", [None, 1])
def test_a_checkpoint_of_the_remaining_ranks_resumes_exactly_on_as_many_ranks(
    tmp_path: Path, min_replicas: int | None
) -> None:
    """This includes the state of the server's optimizer, which was in the file of the rank that died in the save."""
    first, resumed = tmp_path / "first", tmp_path / "resumed"
    first.mkdir()
    resumed.mkdir()
    saving = ModelCheckpoint(first, filename="{epoch}", save_top_k=-1)
    adam = {"class_path": "torch.optim.Adam", "init_args": {"lr": 0.01}}
    strategy = downpour(checkpoint_io=KilledWhileItWrites(), server_optimizer=adam, n_push=4, evaluate="replica")
    train(first, saving, lost=(0,), strategy=strategy, enable_checkpointing=True)
    again = downpour(min_replicas, server_optimizer=adam, n_push=4, evaluate="replica")
    assert check_resume(first / "epoch=1.ckpt", resumed, again, (1, 2, 3), rows=96)["pushes"]["0"] > 0


@pytest.mark.long
@pytest.mark.parametrize("lost", [(0,), (0, 1)], ids=str)
def test_the_next_rank_does_the_warm_up_if_the_first_is_killed(tmp_path: Path, lost: tuple[int, ...]) -> None:
    faults = [Fault(rank, hook="on_train_batch_end", epoch=0, batch=2) for rank in lost]
    left = tuple(rank for rank in range(4) if rank not in lost)
    survivors = train(tmp_path, *faults, lost=lost, strategy=downpour(warmup_steps=5))
    check(tmp_path, survivors, left, steps=False)
    assert all(seen["steps"][0] == STEPS for seen in survivors), "no rank lost a step"


@pytest.mark.long
def test_a_worker_that_dies_between_the_header_and_the_payload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One shard got its part of the push and applied it, the other did not."""
    end_step = DownpourExchange.end_step

    def dying(exchange: Any) -> None:
        if exchange._membership.coordinator.rank == 2:
            exchange.discard()  # so that every step ends with a push
            if exchange.step == 8:
                link = exchange._links._connections[1].link
                link.send = partial(send_half, link.send)
        end_step(exchange)

    monkeypatch.setattr(DownpourExchange, "end_step", dying)
    survivors = train(tmp_path, lost=(2,))
    check(tmp_path, survivors, (0, 1, 3))
    rest = flat(survivors[0]["state"]) - flat(constant(tmp_path).state_dict())
    rest -= sum(made(tmp_path, rank).sum(0) for rank in (0, 1, 3))
    sums = np.cumsum(made(tmp_path, 2), axis=0)
    np.testing.assert_allclose(rest[:2], sums[8, :2], rtol=0, atol=1e-10)
    np.testing.assert_allclose(rest[2:], sums[7, 2:], rtol=0, atol=1e-10)


def send_half(send: Callable[..., None], header: Any, *payloads: Any) -> None:
    if not payloads:
        return send(header)
    time.sleep(0.3)  # the other shard already has its part
    send(header)
    time.sleep(0.1)
    return os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.long
def test_a_lost_shard_ends_the_run_on_all_ranks(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def kill() -> None:
        for file in tmp_path.glob("shard_*"):
            os.kill(int(file.name[6:]), signal.SIGKILL)
            return

    fault = Fault(1, hook="on_train_batch_end", batch=2, act=kill)
    began = time.monotonic()
    with pytest.raises(RuntimeError, match="no rank came to the end of the run"):
        train(tmp_path, fault, lost=())
    assert time.monotonic() - began < SOON
    assert caplog.text.count("lost parameter server shard") >= 4


@pytest.mark.long
def test_shards_started_by_hand_survive_a_lost_rank_and_end_with_the_run(tmp_path: Path) -> None:
    with closing(ShardProcess()) as first, closing(ShardProcess()) as second:
        strategy = downpour(shard_addresses=[first.address, second.address])
        survivors = train(tmp_path, Fault(0, hook="on_train_batch_end", batch=2), lost=(0,), strategy=strategy)
        check(tmp_path, survivors, (1, 2, 3))
        until(lambda: not is_running(first.pid) and not is_running(second.pid))


@pytest.mark.long
def test_shards_end_if_all_ranks_are_killed_at_once(tmp_path: Path) -> None:
    fault = Fault(0, 1, 2, 3, hook="on_train_batch_end", batch=2)
    with pytest.raises(RuntimeError, match="no rank came to the end of the run"):
        train(tmp_path, fault, lost=())
    assert list(tmp_path.glob("shard_*"))


@pytest.mark.long
def test_a_rank_that_continues_after_the_end_of_training_changes_nothing(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    fault = Fault(2, hook="on_train_batch_end", batch=2, act=stop_for(10))
    survivors = train(tmp_path, fault, lost=(2,), strategy=downpour(lost_after=3))
    check(tmp_path, survivors, (0, 1, 3))
    assert "rank 2: the run is over" in capfd.readouterr().err


class Boom(Constant):
    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        if self.global_rank == 0 and self.trainer.current_epoch == 1 and batch_idx == 3:
            raise ValueError("boom")
        return super().training_step(batch, batch_idx)


@pytest.mark.long
def test_shards_stay_if_the_rank_that_started_them_raises_an_exception(tmp_path: Path) -> None:
    torch.manual_seed(3)
    survivors = train(tmp_path, lost=(0,), module=Boom(tmp_path))
    check(tmp_path, survivors, (1, 2, 3))
    assert survivors[0]["changes"] == ["rank 0 left at step 9 (ValueError: boom)"]
