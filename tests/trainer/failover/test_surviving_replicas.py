"""Runs that continue without a lost replica of several ranks (`replica_size` with `min_replicas`)."""

import logging
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.faulty_fits import Fault, OnceOnly, Pace, check, run
from helpers.forked_fit import Linear, regression
from helpers.schemes import strategy_of
from helpers.waiting import LOST_AFTER, TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.forks, pytest.mark.faults]


def machines(scheme: str = "elastic", **options: Any) -> Any:
    """Return a strategy for two replicas of two ranks each."""
    limits = {"timeout": TIMEOUT, "lost_after": LOST_AFTER}
    return strategy_of(scheme, replica_size=2, **{"min_replicas": 1, **limits, **options})


class Synchronous(Linear):
    """Fails if the ranks of a replica have different parameters."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        strategy: Any = self.trainer.strategy
        weights = strategy.current_run.membership.replica.together(lambda: self.layer.weight.detach().clone())
        assert torch.equal(weights, self.layer.weight), f"differs at step {self.global_step}"
        return super().training_step(batch, batch_idx)


@pytest.mark.long
@pytest.mark.parametrize(
    ("lost", "scheme"),
    [
        ((3,), "elastic"),
        ((0, 1), "diloco, delay"),
        ((0,), "elastic, delay"),
        ((2, 3), "elastic"),
        ((2,), "diloco, delay"),
    ],
)
def test_a_replica_returns_after_it_has_lost_one_or_all_of_its_ranks(
    tmp_path: Path, lost: tuple[int, ...], scheme: str, caplog: pytest.LogCaptureFixture
) -> None:
    fault = OnceOnly(*lost, hook="on_train_batch_end", batch=2)
    options: dict[str, Any] = {"lost": (), "module": Synchronous(), "train": DataLoader(regression(480), 4)}
    with caplog.at_level(logging.WARNING):
        seen = run(tmp_path, Pace(), fault, strategy=machines(scheme, restarts=1), **options)
    replica = range(lost[0] // 2 * 2, lost[0] // 2 * 2 + 2)
    others = [rank for rank in range(4) if rank not in replica]
    assert [seen[rank]["steps"] for rank in others] == [[30, 60, 90, 120]] * 2, "the others lose no step"
    changes = [change.split(" at ")[0] for change in seen[others[0]]["changes"]]
    first = f"rank {replica[0]}"
    assert changes[0] in {f"rank {rank} lost" for rank in lost}
    assert changes[1:] == [f"{first} joining", f"{first} joined"]
    for rank, other in enumerate(seen):
        assert other["members"][-1] == (*others, *replica)
        assert other["zero"][-1] == (rank == others[0])
        torch.testing.assert_close(other["state"], seen[0]["state"], rtol=0, atol=0)
        assert other["losses"][-1] == seen[0]["losses"][-1]


class Unfreezes(Synchronous):
    def __init__(self) -> None:
        super().__init__()
        self.layer.weight.requires_grad_(False)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        self.layer.weight.requires_grad_(self.global_step > 0)


@pytest.mark.long
def test_a_replica_that_returns_trains_an_unfrozen_parameter_together(tmp_path: Path) -> None:
    fault = OnceOnly(3, hook="on_train_batch_end", batch=2)
    module = Unfreezes()
    start = module.layer.weight.detach().clone()
    options: dict[str, Any] = {"lost": (), "module": module, "train": DataLoader(regression(480), 4)}
    for seen in run(tmp_path, Pace(), fault, strategy=machines(restarts=1), **options):
        assert seen["members"][-1] == (0, 1, 2, 3)
        assert not torch.equal(seen["state"]["layer.weight"], start)


@pytest.mark.long
def test_the_others_finish_without_a_replica_that_does_not_return(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    saving = ModelCheckpoint(tmp_path, filename="{epoch}", save_top_k=-1)
    fault = Fault(3, hook="on_train_batch_end", batch=2)
    left = run(tmp_path, fault, saving, lost=(2, 3), strategy=machines(), enable_checkpointing=True)
    check(left, (0, 1))
    assert "rank 2: the run is over: the last checkpoint is" in capfd.readouterr().err


@pytest.mark.long
def test_min_replicas_counts_replicas(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(RuntimeError, match="no rank came to the end of the run"):
        run(tmp_path, Fault(2, hook="on_train_batch_end", batch=2), lost=(), strategy=machines(min_replicas=2))
    assert "1 of 2 replicas are left, fewer than `min_replicas=2`: rank 2 lost at step " in caplog.text
    with pytest.raises(RuntimeError, match="no rank came to the end of the run"):
        run(tmp_path, lost=(), strategy=machines(min_replicas=3))
    assert "`min_replicas` must be an integer from 1 to 2 (the number of replicas), got 3" in caplog.text


@pytest.mark.long
def test_a_checkpoint_without_the_lost_replica_resumes(tmp_path: Path) -> None:
    folder = tmp_path / "resumed"
    folder.mkdir()
    saving = ModelCheckpoint(tmp_path, filename="{epoch}", save_top_k=-1)
    run(
        tmp_path,
        Fault(0, hook="on_train_batch_end", batch=2),
        saving,
        lost=(0, 1),
        strategy=machines(),
        enable_checkpointing=True,
    )
    path = next(tmp_path.glob("epoch=2.ckpt"))
    entry: Any = torch.load(path, weights_only=True)["lightning_gossip"]
    assert (entry["ranks"], entry["replica_size"]) == ([2, 3], 2)
