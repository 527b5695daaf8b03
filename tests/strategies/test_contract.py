"""What a Trainer's user can rely on under every scheme. A new scheme joins through `BY_STEPS` in `schemes.py`.

The gradients do not depend on the weights. So the final model is the same, however fast the ranks run and whenever they
exchange.
"""

import copy
import pickle
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.faulty_fits import History, OnceOnly, Pace, run
from helpers.forked_fit import Linear, fit
from helpers.lightning_modules import Slopes
from helpers.on_device import LIKE_THE_CPU, Accelerator, needs_nccl, on_device
from helpers.schemes import BY_STEPS, BY_THE_CLOCK, strategy_of
from helpers.waiting import LOST_AFTER, TIMEOUT
from lightning.pytorch.callbacks import Callback
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

pytestmark = pytest.mark.forks


RANKS, STEPS = 2, 7
ALL = [*BY_STEPS, *BY_THE_CLOCK]
BACKEND = "process_group_backend"
fixed_shares = partial(strategy_of, load_balancing=False)


class Copies(Callback):
    """Copies and pickles the strategy between two steps, and saves a checkpoint in the middle of the training."""

    def on_train_batch_end(self, trainer: pl.Trainer, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        strategy: Any = trainer.strategy
        if batch_idx == 3 and trainer.current_epoch == 1:
            for twin in (copy.deepcopy(strategy), pickle.loads(pickle.dumps(strategy))):
                assert twin.hyperparameters == strategy.hyperparameters
                assert twin.exchange is None

    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: Any) -> None:
        trainer.save_checkpoint(Path(trainer.default_root_dir) / f"{trainer.current_epoch}.ckpt")
        with trainer.strategy.running.consensus.swap.aside():
            pl_module.note("saved")


def train(folder: Path, scheme: str, *callbacks: Callback, epochs: int = 3, steps: int = STEPS, **options: Any) -> Any:
    """Return what each rank recorded."""
    own = {name: options.pop(name) for name in ("min_replicas", "restarts", "lost_after", BACKEND) if name in options}
    strategy = fixed_shares(scheme, timeout=TIMEOUT, **own)
    rows = torch.arange(RANKS * steps * 3, dtype=torch.float64).reshape(-1, 3) % 5
    data = DataLoader(TensorDataset(rows), 1)
    options = {"recorder": History(folder), **options}
    return fit(folder, Slopes(), strategy, train=data, max_epochs=epochs, callbacks=callbacks, **options)


def check(ranks: list[Any]) -> None:
    """Check that all ranks end with the same finite model, which has moved, and whose frozen weight has not."""
    for rank in ranks:
        torch.testing.assert_close(rank["state"], ranks[0]["state"], rtol=0, atol=0)
    assert torch.equal(ranks[0]["state"]["frozen"], Slopes().frozen)
    assert (ranks[0]["state"]["weight"] < 0).all()


@pytest.mark.parametrize("scheme", ALL)
def test_no_update_is_lost_also_not_by_a_copy_or_a_resume(tmp_path: Path, scheme: str) -> None:
    synchronous = fixed_shares(scheme).scheme.synchronous
    timed = scheme in BY_THE_CLOCK
    steps = 2 * STEPS if timed else STEPS  # the first round needs 15 steps
    ranks = train(tmp_path, scheme, Copies(), Pace(0 if synchronous and not timed else 0.05), steps=steps)
    check(ranks)
    alone = [torch.allclose(rank["saved", 2]["weight"], 1 + rank["updates"]) for rank in ranks]
    assert not all(alone), "the replicas have exchanged nothing"
    if (kept := BY_STEPS.get(scheme)) is not None:
        expected = 1 + kept * sum(rank["updates"] for rank in ranks)
        torch.testing.assert_close(ranks[0]["state"]["weight"], expected, rtol=0, atol=1e-12)
        saved = torch.load(tmp_path / "2.ckpt", weights_only=True)["state_dict"]
        torch.testing.assert_close(saved["weight"], expected, rtol=0, atol=1e-12)
    (after := tmp_path / "after").mkdir()
    resumed = train(after, scheme, steps=steps, ckpt_path=tmp_path / "0.ckpt")
    check(resumed)
    for rank, other in zip(resumed, ranks, strict=True):
        torch.testing.assert_close(rank["began", 1], other["saved", 0], rtol=0, atol=0)
        assert rank["step"] == other["step"] == 3 * steps
        if not timed:
            torch.testing.assert_close(rank["state"], other["state"], rtol=0, atol=0 if synchronous else 1e-12)
        if synchronous and not timed:
            torch.testing.assert_close(rank["began", 2], other["began", 2], rtol=0, atol=0)


WITH_NCCL = [name for name in BY_STEPS if name not in ("asynchronous", "local sgd", "diloco")]
ON_DEVICE = [
    *(pytest.param(name, None, id=name) for name in ALL),
    *(pytest.param(name, "nccl", id=f"{name}, nccl", marks=needs_nccl()) for name in WITH_NCCL),
]


@pytest.mark.long
@pytest.mark.device
@pytest.mark.parametrize(("scheme", "backend"), ON_DEVICE)
def test_another_device_trains_and_resumes_like_the_cpu(tmp_path: Path, scheme: str, backend: str | None) -> None:
    error = max(LIKE_THE_CPU["atol"], 0 if fixed_shares(scheme).scheme.synchronous else 1e-12)
    there = partial(train, tmp_path, scheme, accelerator=Accelerator(), process_group_backend=backend)
    if scheme in BY_THE_CLOCK:
        ranks = on_device(lambda: there(Pace(0.05), Copies(), steps=2 * STEPS))
        check(ranks)
        assert ranks[0]["saved", 2]["exchanges"] > 0
        return
    trainings = on_device(lambda: [there(Copies()), there(ckpt_path=tmp_path / "0.ckpt")])
    for expected, *ranks in zip(train(tmp_path, scheme), *trainings, strict=True):
        torch.testing.assert_close([rank["state"] for rank in ranks], [expected["state"]] * 2, rtol=0, atol=error)


@pytest.mark.long
@pytest.mark.parametrize("scheme", BY_STEPS)
def test_min_replicas_changes_nothing_if_no_rank_is_lost(tmp_path: Path, scheme: str) -> None:
    error = 0 if fixed_shares(scheme).scheme.synchronous else 1e-12
    for one, other in zip(train(tmp_path, scheme), train(tmp_path, scheme, min_replicas=1), strict=True):
        torch.testing.assert_close(one["state"], other["state"], rtol=0, atol=error)


class SlowWhileAlone(Pace):
    """Leaves a new process the time to join."""

    def on_train_batch_start(self, trainer: Any, *args: Any) -> None:
        if not trainer.strategy.joined:
            super().on_train_batch_start()


@pytest.mark.cases("elastic, period-returns")
@pytest.mark.faults
@pytest.mark.parametrize("returns", [True, False], ids=["returns", "stays away"])
@pytest.mark.parametrize("scheme", ALL)
def test_training_continues_without_a_killed_rank(tmp_path: Path, scheme: str, returns: bool) -> None:
    torch.save(None, tmp_path / "rank_1.pt")
    options = {"min_replicas": 1, "restarts": int(returns), "lost_after": LOST_AFTER}
    fault = OnceOnly(1, hook="on_train_batch_end", epoch=0, batch=2)
    ranks = train(tmp_path, scheme, SlowWhileAlone(0.2 * returns), fault, steps=40 if returns else STEPS, **options)
    left = [rank for rank in ranks if rank is not None]
    assert len(left) == 1 + returns
    check(left)
    assert set(left[0]["members"][-1]) == ({0, 1} if returns else {0})


class Diverging(Linear):
    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = super().training_step(batch, batch_idx)
        return loss * float("nan") if self.global_rank == 1 and self.global_step == 6 else loss


def diverge(folder: Path, scheme: str, accelerator: Any = "cpu", **options: Any) -> list[Any]:
    strategy = fixed_shares(scheme, **options)
    return run(folder, Pace(0.02), lost=(), module=Diverging(), strategy=strategy, accelerator=accelerator)


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize("scheme", ALL)
def test_a_non_finite_replica_recovers(tmp_path: Path, scheme: str) -> None:
    for rank in diverge(tmp_path, scheme, min_replicas=1):
        assert all(torch.isfinite(value).all() for value in rank["state"].values())
        assert rank["losses"][-1] < rank["losses"][0]
        assert rank["steps"] == [6, 12, 18, 24]


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.device
@pytest.mark.parametrize("scheme", [name for name in ALL if name != "asynchronous"])
def test_a_non_finite_replica_recovers_on_another_device(tmp_path: Path, scheme: str) -> None:
    for rank in on_device(lambda: diverge(tmp_path, scheme, Accelerator(), min_replicas=1)):
        assert all(torch.isfinite(value).all() for value in rank["state"].values())
        assert rank["losses"][-1] < rank["losses"][0]


@pytest.mark.cases("push, period")
@pytest.mark.faults
@pytest.mark.parametrize("scheme", ALL)
def test_a_non_finite_replica_ends_the_run_by_default(tmp_path: Path, scheme: str) -> None:
    with pytest.raises(Exception, match=r"NotFinite: .*rank 1"):
        diverge(tmp_path, scheme)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"min_replicas": 0}, "`min_replicas` must be an integer of at least 1, got 0"),
        ({"min_replicas": True}, "`min_replicas` must be an integer of at least 1, got True"),
        ({"lost_after": timedelta(seconds=2)}, "`lost_after` must be more than 2 s, two heartbeats, got 2 s"),
        ({"min_replicas": 1, "restarts": -1}, "`restarts` must be an integer of at least 0, got -1"),
        ({"restarts": 2}, "`restarts` must be 0 without `min_replicas`, got 2"),
        ({"lost_after": 5}, "`lost_after` must be a positive datetime.timedelta, got 5"),
        ({"nonfinite": "ignore"}, "`nonfinite` must be one of None, 'heal', 'error'; got 'ignore'"),
        ({"min_replicas": 2, "process_group_backend": "nccl"}, "`min_replicas` needs gloo"),
    ],
)
@pytest.mark.parametrize("scheme", ALL)
def test_bad_arguments_are_named(scheme: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        fixed_shares(scheme, **options)


def test_hyperparameters_contain_the_arguments() -> None:
    for scheme in ALL:
        arguments = strategy_of(scheme, min_replicas=2).hyperparameters
        assert arguments.items() >= {"min_replicas": 2, "lost_after": 30.0, "nonfinite": "heal"}.items()
        assert strategy_of(scheme).hyperparameters["nonfinite"] == "error"
