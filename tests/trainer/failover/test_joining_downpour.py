"""Workers that rejoin real `Trainer.fit` runs with a parameter server."""

import logging
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import faulty_downpour
import numpy as np
import pytest
import torch
from faulty_downpour import check_resume, check_server, downpour, flat
from helpers.faulty_fits import OnceOnly, Pace, stop_for
from helpers.forked_fit import regression
from helpers.process_list import is_running
from helpers.waiting import until
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.parameter_server.exchange import DownpourExchange
from lightning_gossip.parameter_server.server.process import ShardProcess
from lightning_gossip.parameter_server.shard_links import ShardLost

pytestmark = [pytest.mark.forks, pytest.mark.faults]


class Began(Callback):
    """Writes the state with which a process that joined begins."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def on_before_zero_grad(self, trainer: Any, pl_module: Any, optimizer: Any) -> None:
        strategy = trainer.strategy
        file = self.folder / f"joined_{trainer.global_rank}.pt"
        if strategy.coordinator.incarnation and not file.exists():
            made = {"step": trainer.global_step, "strategy_step": strategy.step, "pulls": strategy.downpour_stats.pulls}
            torch.save(made, file)


def train(folder: Path, *callbacks: Callback, **options: Any) -> list[Any]:
    options = {"lost": (), "strategy": downpour(restarts=1), "train": DataLoader(regression(480), 4), **options}
    return faulty_downpour.train(folder, Pace(), *callbacks, **options)


@pytest.mark.long
@pytest.mark.parametrize("rank", [2, 0])
def test_a_killed_rank_rejoins_and_the_checkpoint_resumes_on_all_ranks(
    tmp_path: Path, rank: int, caplog: pytest.LogCaptureFixture
) -> None:
    first, resumed = tmp_path / "first", tmp_path / "resumed"
    first.mkdir()
    resumed.mkdir()
    saving = ModelCheckpoint(first, filename="{epoch}", save_top_k=-1)
    fault = OnceOnly(rank, hook="on_train_batch_end", batch=2)
    with caplog.at_level(logging.WARNING):
        seen = train(first, fault, saving, Began(first), enable_checkpointing=True)
    order = (*(k for k in range(4) if k != rank), rank)
    for other in seen:
        assert other["members"][-1] == order
        assert other["losses"][-1] == seen[0]["losses"][-1]
        torch.testing.assert_close(other["state"], seen[0]["state"], rtol=0, atol=0)
    changes = "".join(seen[order[0]]["changes"])
    assert f"rank {rank} joined at step" in changes
    check_server(first, flat(seen[0]["state"]), {f"{rank}.0"})
    began = torch.load(first / f"joined_{rank}.pt", weights_only=True)
    assert began["pulls"] >= 1
    assert began["strategy_step"] > 30, "it continues from the donor's step counter"

    path = first / "epoch=3.ckpt"
    entry = torch.load(path, weights_only=True)[KEY]
    assert entry["ranks"] == list(order)
    server = check_resume(path, resumed, downpour(None), order, rows=480)
    assert sorted(server["pushes"]) == ["0", "1", "2", "3"]
    assert min(server["pushes"].values()) > 0


@pytest.mark.long
@pytest.mark.parametrize("rank", [2, 0])
def test_a_rank_that_was_declared_lost_rejoins(tmp_path: Path, rank: int, caplog: pytest.LogCaptureFixture) -> None:
    """The process stays the same, and its shards continue to serve it under its next incarnation number."""
    fault = OnceOnly(rank, hook="on_train_batch_end", batch=2, act=stop_for(6))
    with caplog.at_level(logging.WARNING):
        seen = train(
            tmp_path,
            fault,
            strategy=downpour(lost_after=3),
            train=DataLoader(regression(1440), 4),
            max_epochs=3,
        )
    lowest = 1 if rank == 0 else 0
    kinds = [change.split(" at ")[0] for change in seen[lowest]["changes"]]
    assert kinds == [f"rank {rank} lost", f"rank {rank} joining", f"rank {rank} joined"]
    for other in seen:
        assert set(other["members"][-1]) == {0, 1, 2, 3}
        torch.testing.assert_close(other["state"], seen[0]["state"], rtol=0, atol=0)
    check_server(tmp_path, flat(seen[0]["state"]), {f"{rank}.0"})


@pytest.mark.long
def test_a_killed_rank_rejoins_a_compressed_run(tmp_path: Path) -> None:
    """It dies in the second epoch's first step, so the exact push before it has left no rounding error to lose."""
    fault = OnceOnly(2, hook="on_train_batch_start", batch=0)
    seen = train(tmp_path, fault, strategy=downpour(restarts=1, wire_dtype="int4"))
    assert all(set(other["members"][-1]) == {0, 1, 2, 3} for other in seen)
    check_server(tmp_path, flat(seen[0]["state"]), {"2.0"})


@pytest.mark.long
def test_a_restarted_rank_rejoins_shards_that_were_started_by_hand(tmp_path: Path) -> None:
    """Workers also use the other options: limited staleness, adaptive updates, and saved replicas."""
    with closing(ShardProcess()) as first, closing(ShardProcess()) as second:
        strategy = downpour(
            restarts=1,
            shard_addresses=[first.address, second.address],
            max_staleness=2,
            warmup_steps=4,
            server_optimizer=partial(torch.optim.SGD, lr=1.0),
            evaluate="replica",
        )
        fault = OnceOnly(2, hook="on_train_batch_end", batch=2)
        seen = train(tmp_path, fault, Began(tmp_path), strategy=strategy)
        assert all(set(other["members"][-1]) == {0, 1, 2, 3} for other in seen)
        assert (tmp_path / "joined_2.pt").exists()
        until(lambda: not is_running(first.pid) and not is_running(second.pid))


@pytest.mark.long
def test_a_joining_rank_that_cannot_connect_to_the_shards_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = DownpourExchange._begin

    def refused(exchange: Any, *args: Any) -> None:
        if exchange._membership.coordinator.incarnation:
            raise ShardLost("worker 2 lost a shard: it refused", 0)
        start(exchange, *args)

    monkeypatch.setattr(DownpourExchange, "_begin", refused)
    fault = OnceOnly(2, hook="on_train_batch_end", batch=2)
    seen = train(tmp_path, fault, lost=(2,))
    assert all(other["members"][-1] == (0, 1, 3) for other in seen)
    assert "rank 2 left" in seen[0]["changes"][-1]
    assert "it refused" in seen[0]["changes"][-1]


@pytest.mark.long
def test_a_rank_that_rejoins_gets_batches_on_demand(tmp_path: Path) -> None:
    """Each sample is used once per epoch, except those that the dead process had claimed; the epochs end together."""
    fault = OnceOnly(2, hook="on_train_batch_end", batch=2)
    seen = train(tmp_path, fault, strategy=downpour(restarts=1, load_balancing=True))
    assert all(set(other["members"][-1]) == {0, 1, 2, 3} for other in seen)
    check_server(tmp_path, flat(seen[0]["state"]), {"2.0"})
    made = {file.name[5:]: len(np.fromfile(file)) // 4 for file in tmp_path.glob("made_*")}
    assert made["2.1"] > 0
    assert 4 * 120 - 2 <= sum(made.values()) <= 4 * 120
