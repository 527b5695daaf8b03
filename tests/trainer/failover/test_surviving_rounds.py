"""Real `Trainer.fit` runs under LocalSGD and DiLoCo that continue after a rank is lost or a replica becomes NaN."""

from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.faulty_fits import Fault
from helpers.forked_fit import Linear, Recorder, fit, recorded, regression
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCoStrategy, LocalSGDStrategy
from lightning_gossip.checkpointing.disk import KEY

pytestmark = [pytest.mark.forks, pytest.mark.faults]

# 6 steps per epoch with four ranks, 8 with three: rounds cross epochs
ROUNDS: dict[str, Any] = {"period": 4, "delay": 3}


def diloco(**options: Any) -> DiLoCoStrategy:
    options = {**ROUNDS, "start_method": "fork", "timeout": TIMEOUT, **options}
    return DiLoCoStrategy(**options)


class RecordsGlobalParameters(Callback):
    """Records global parameters and momenta after every epoch, and the number of exchanges."""

    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        strategy: Any = trainer.strategy
        strategy.exchange.pause()  # finish a round that crosses epochs now, at the same point on all ranks
        state = strategy.exchange._state.state_dict()
        kept = state["starts"] | {f"momentum of {name}": value for name, value in state["velocities"].items()}
        recorded(pl_module).setdefault("kept", []).append(kept)
        recorded(pl_module).setdefault("members", []).append(strategy.members)
        recorded(pl_module)["exchanges"] = strategy.exchange.stats.exchanges
        recorded(pl_module)["healed"] = strategy.exchange.stats.healed


def run(folder: Path, strategy: Any, *callbacks: Callback, lost: int = -1, **options: Any) -> list[Any]:
    """Train for four epochs; return the records of the ranks that were not lost."""
    folder.mkdir(exist_ok=True)
    pl.seed_everything(3, verbose=False)
    if lost >= 0:
        torch.save(None, folder / f"rank_{lost}.pt")
    seen = fit(
        folder,
        options.pop("module", None) or Linear(),
        strategy,
        devices=options.pop("devices", 4),
        train=DataLoader(regression(96), 4),
        val=DataLoader(regression(), 4),
        max_epochs=4,
        callbacks=[RecordsGlobalParameters(), *callbacks],
        recorder=Recorder(folder),
        **options,
    )
    return [ranks for rank, ranks in enumerate(seen) if rank != lost]


def check_common(survivors: list[Any]) -> None:
    """Check that all ranks have equal global parameters, momenta, consensus models and validation losses."""
    for seen in survivors:
        for mine, theirs in zip(seen["kept"], survivors[0]["kept"], strict=True):
            assert all(torch.equal(value, theirs[name]) for name, value in mine.items())
        torch.testing.assert_close(seen["state"], survivors[0]["state"], rtol=0, atol=0)
        assert seen["metrics"] == survivors[0]["metrics"]
        assert seen["exchanges"] == survivors[0]["exchanges"]


@pytest.mark.long
@pytest.mark.parametrize("rank", [0, 2])
def test_diloco_continues_without_a_lost_rank_and_resumes_on_the_remaining_ranks(tmp_path: Path, rank: int) -> None:
    left = tuple(k for k in range(4) if k != rank)
    saving = ModelCheckpoint(tmp_path / "first", filename="{epoch}", save_top_k=-1)
    survivors = run(
        tmp_path / "first",
        diloco(min_replicas=2),
        Fault(rank, hook="on_train_batch_end", batch=2),
        saving,
        lost=rank,
        enable_checkpointing=True,
    )
    assert len(survivors) == 3
    check_common(survivors)
    assert [seen["members"] for seen in survivors] == [[(0, 1, 2, 3), left, left, left]] * 3
    assert survivors[0]["step"] == 6 + 6 + 8 + 8
    assert survivors[0]["exchanges"] >= 4, "rounds 4, 8, 12 … 28, except those in which the rank was lost"
    for after in (2, 3):
        entry = torch.load(tmp_path / "first" / f"epoch={after}.ckpt", weights_only=True)[KEY]
        assert entry["ranks"] == list(left)
    again = run(tmp_path / "again", diloco(), devices=3, ckpt_path=str(tmp_path / "first" / "epoch=2.ckpt"))
    for seen, other in zip(survivors, again, strict=True):
        torch.testing.assert_close(seen["state"], other["state"], rtol=0, atol=0)
        assert all(torch.equal(value, other["kept"][-1][name]) for name, value in seen["kept"][-1].items())
        assert (seen["step"], seen["exchanges"]) == (other["step"], other["exchanges"])


@pytest.mark.long
def test_min_replicas_changes_nothing_if_no_rank_is_lost(tmp_path: Path) -> None:
    plain = run(tmp_path / "plain", diloco())
    surviving = run(tmp_path / "surviving", diloco(min_replicas=1))
    for one, other in zip(plain, surviving, strict=True):
        torch.testing.assert_close(one["state"], other["state"], rtol=0, atol=0)
        assert one["exchanges"] == other["exchanges"] == 5, "one more is in flight"


class Diverging(Linear):
    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = super().training_step(batch, batch_idx)
        return loss * float("nan") if self.global_rank == 1 and self.global_step == 9 else loss


@pytest.mark.long
@pytest.mark.parametrize("strategy", [DiLoCoStrategy, LocalSGDStrategy])
def test_a_non_finite_replica_recovers_from_the_global_parameters(tmp_path: Path, strategy: Any) -> None:
    options: dict[str, Any] = {**ROUNDS, "start_method": "fork", "nonfinite": "heal", "evaluate": "replica"}
    seen = run(tmp_path, strategy(**options), module=Diverging())
    assert [rank["healed"] for rank in seen] == [0, 1, 0, 0]
    assert all(torch.isfinite(value).all() for rank in seen for value in rank["state"].values())
    assert all(torch.isfinite(value).all() for rank in seen for kept in rank["kept"] for value in kept.values())
