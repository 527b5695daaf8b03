"""Asynchronous gossip in real `Trainer.fit` runs: no rank waits, and only the optimizers change the replicas' mean."""

# a Trainer gets its attributes at run time, and torch declares a module's attributes as Tensor | Module
# mypy: disable-error-code="attr-defined, union-attr, operator"

import time
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit, recorded, regression
from helpers.slow_ranks import steps_lasting
from helpers.threaded_ranks import Rank, run_ranks
from helpers.waiting import SOON, TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy, GossipMonitor, GossipStrategy
from lightning_gossip.trainer.epochs import throttle

pytestmark = pytest.mark.forks


def asynchronous(make: Any = ElasticGossipStrategy, **options: Any) -> Any:
    options = {"start_method": "fork", "timeout": TIMEOUT, "evaluate": "replica", **options}
    return make(asynchronous=True, **{"load_balancing": False, **options})


class Uneven(Linear):
    """Rank 0 is three times slower. Records the sum of the optimizer's updates, and when parameters may be read."""

    def __init__(self, seconds: float = 0.005) -> None:
        super().__init__()
        self.seconds = seconds
        self.updates = {name: torch.zeros_like(p) for name, p in self.named_parameters()}
        self.readable: list[tuple[str, bool]] = []

    def record_access(self, where: str) -> None:
        exchange = self.trainer.strategy.exchange
        if exchange.step:  # the rank exchanges from its first step on
            self.readable.append((where, bool(exchange._partners.still._open)))

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.record_access("training_step")
        time.sleep(self.seconds * (3 if self.global_rank == 0 else 1))
        return super().training_step(batch, batch_idx)

    def optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        before = {name: p.detach().clone() for name, p in self.named_parameters()}
        super().optimizer_step(*args, **kwargs)
        for name, p in self.named_parameters():
            self.updates[name] += p.detach() - before[name]

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        self.record_access("update")

    def on_train_start(self) -> None:
        seen = recorded(self)
        seen["initial"] = {name: p.detach().clone() for name, p in self.named_parameters()}
        self.trainer.strategy.exchange.records = seen["records"] = []

    def on_train_batch_end(self, *args: Any) -> None:
        self.record_access("between")

    def on_train_epoch_end(self) -> None:
        recorded(self).setdefault("epochs", []).append(time.monotonic())

    def on_train_end(self) -> None:
        seen = recorded(self)
        seen |= {"updates": self.updates, "readable": self.readable}
        seen["stats"] = self.trainer.strategy.exchange.stats


def check_mean(ranks: list[dict[str, Any]]) -> None:
    for name in ranks[0]["initial"]:
        mean = torch.stack([rank["state"][name] for rank in ranks]).mean(0)
        expected = torch.stack([rank["initial"][name] + rank["updates"][name] for rank in ranks]).mean(0)
        torch.testing.assert_close(mean, expected, rtol=0, atol=1e-12)


def check_access(ranks: list[dict[str, Any]], every_batch_is_a_step: bool = True) -> None:
    """Check that peers can read the parameters except during updates; after a barrier, from the next step on."""
    for rank in ranks:
        assert set(rank["readable"]) >= {("training_step", True), ("update", False), ("between", True)}
        never = {("update", True)}
        if every_batch_is_a_step:
            never |= {("training_step", False), ("between", False)}
        assert not never & set(rank["readable"])


@pytest.fixture
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let fast ranks run ahead: with fixed data shards they would pause, once they know the slow one's pace."""
    monkeypatch.setattr(throttle, "FASTER", 0)


@pytest.mark.usefixtures("_no_pauses")
@pytest.mark.cases("2")
@pytest.mark.parametrize("devices", [2, 4])
def test_fast_ranks_do_not_wait_and_only_optimizers_change_the_mean(tmp_path: Path, devices: int) -> None:
    rows = 160 * devices
    data = DataLoader(regression(rows), 4)
    with steps_lasting(8, *[1] * (devices - 1)):  # a rank that waited for a step of rank 0 would hang
        ranks = fit(tmp_path, Uneven(0.01), asynchronous(), devices=devices, max_epochs=1, train=data)
    check_mean(ranks)
    check_access(ranks)
    for rank in ranks:
        stats = rank["stats"]
        assert stats.exchanges == len(rank["records"]) > 0
        assert rank["step"] == 40
    lags = [record.lag for rank in ranks[1:] for record in rank["records"] if record.others[0][0] == 0]
    assert lags
    assert max(lags) > 3, "rank 0 falls behind"


@pytest.mark.cases("push")
@pytest.mark.parametrize("variant", ["pull", "push"])
def test_gossip_pulls_and_pushes(tmp_path: Path, variant: str) -> None:
    strategy = asynchronous(GossipStrategy, variant=variant, period=2)
    ranks = fit(tmp_path, Uneven(0.002), strategy, devices=3, max_epochs=2, train=DataLoader(regression(120), 4))
    check_access(ranks)
    assert all(rank["step"] == 20 for rank in ranks)
    assert any(rank["stats"].exchanges for rank in ranks)
    weights = torch.stack([rank["state"]["layer.weight"] for rank in ranks])
    assert (weights - weights.mean(0)).abs().max() < 1


@pytest.mark.cases("accumulation")
@pytest.mark.parametrize(
    "options",
    [{"accumulate_grad_batches": 3}, {"gradient_clip_val": 0.5}, {"precision": "64-true"}],
    ids=["accumulation", "clipping", "precision"],
)
def test_trainer_options(tmp_path: Path, options: dict[str, Any]) -> None:
    ranks = fit(tmp_path, Uneven(0.002), asynchronous(period=2), max_epochs=2, **options)
    check_mean(ranks)
    check_access(ranks, every_batch_is_a_step="accumulate_grad_batches" not in options)
    assert ranks[0]["step"] == 12 // options.get("accumulate_grad_batches", 1)


class ManualOptimization(Uneven):
    """Manual optimization with two optimizers; the second is called without Lightning's wrapper."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.other = nn.Linear(3, 1, dtype=torch.float64)
        self.updates = {name: torch.zeros_like(p) for name, p in self.named_parameters()}

    def training_step(self, batch: Any, batch_idx: int) -> None:  # type: ignore[override]
        first, second = self.optimizers()
        x, y = batch
        before = {name: p.detach().clone() for name, p in self.named_parameters()}
        self.record_access("training_step")
        for optimizer, layer in ((second.optimizer, self.other), (first, self.layer)):
            time.sleep(self.seconds)
            loss = nn.functional.mse_loss(layer(x).squeeze(1), y)
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()
            self.record_access("update")
        for name, p in self.named_parameters():
            self.updates[name] += p.detach() - before[name]

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        pass

    def configure_optimizers(self) -> Any:
        return [torch.optim.SGD(layer.parameters(), lr=0.05) for layer in (self.layer, self.other)]


def test_manual_optimization_blocks_reads_before_the_first_optimizers_update(tmp_path: Path) -> None:
    ranks = fit(tmp_path, ManualOptimization(), asynchronous(), max_epochs=2)
    check_mean(ranks)
    check_access(ranks)


class Searching(Uneven):
    """LBFGS, which calls its closure several times."""

    def configure_optimizers(self) -> Any:
        return torch.optim.LBFGS(self.parameters(), lr=0.1, max_iter=3)


def test_repeated_closure_calls_run_while_reads_are_blocked(tmp_path: Path) -> None:
    ranks = fit(tmp_path, Searching(0.001), asynchronous(), max_epochs=1)
    check_mean(ranks)
    for rank in ranks:
        readable = [open_ for where, open_ in rank["readable"] if where == "training_step"]
        assert readable[:2] == [True, False]


def test_validations_and_checkpoints_use_the_mean(tmp_path: Path) -> None:
    """All ranks wait at a barrier for them, and no exchange is partly applied afterwards."""
    checkpoint = ModelCheckpoint(tmp_path / "checkpoints", save_top_k=-1, filename="{epoch}", every_n_epochs=1)
    ranks = fit(
        tmp_path,
        Uneven(0.002),
        asynchronous(evaluate="consensus"),
        devices=3,
        max_epochs=3,
        train=DataLoader(regression(72), 4),
        val=DataLoader(regression(), 4),
        callbacks=[checkpoint],
        enable_checkpointing=True,
    )
    last = torch.load(tmp_path / "checkpoints" / "epoch=2.ckpt", weights_only=False)
    for name in ("layer.weight", "layer.bias"):
        expected = torch.stack([rank["initial"][name] + rank["updates"][name] for rank in ranks]).mean(0)
        torch.testing.assert_close(last["state_dict"][name], expected, rtol=0, atol=1e-12)
        for rank in ranks:
            torch.testing.assert_close(rank["state"][name], expected, rtol=0, atol=1e-12)


class Unequal(pl.LightningDataModule):
    """Rank 0 has a third of the batches."""

    def train_dataloader(self) -> Any:
        rows = 40 if self.trainer.global_rank == 0 else 120
        return DataLoader(regression(rows), 4)

    def val_dataloader(self) -> Any:
        return DataLoader(regression(), 4)


@pytest.mark.long
def test_a_rank_without_batches_left_is_busy_and_takes_part_in_barriers(tmp_path: Path) -> None:
    ranks = fit(
        tmp_path,
        Uneven(0.002),
        asynchronous(evaluate="consensus"),
        devices=3,
        max_epochs=2,
        train=Unequal(),
        use_distributed_sampler=False,
    )
    assert [rank["step"] for rank in ranks] == [20, 60, 60]
    for name in ("layer.weight", "layer.bias"):
        expected = torch.stack([rank["initial"][name] + rank["updates"][name] for rank in ranks]).mean(0)
        for rank in ranks:
            torch.testing.assert_close(rank["state"][name], expected, rtol=0, atol=1e-12)


class Metrics(pl.loggers.Logger):
    """Copies the logged metrics to the recorder."""

    name, version = "metrics", 0

    def __init__(self) -> None:
        self.rows: list[dict[str, float]] = []

    def log_metrics(self, metrics: dict[str, float], step: int | None = None) -> None:
        self.rows.append(dict(metrics))

    def log_hyperparams(self, *args: Any, **kwargs: Any) -> None:
        pass


class Logged(Recorder):
    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        self.seen["rows"] = trainer.loggers[0].rows
        super().on_fit_end(trainer, pl_module)


@pytest.mark.long
@pytest.mark.usefixtures("_no_pauses")
def test_the_monitor_logs_lags_and_the_share_of_busy_rounds(tmp_path: Path) -> None:
    with steps_lasting(3, 1, 1):
        ranks = fit(
            tmp_path,
            Uneven(0.01),
            asynchronous(),
            devices=3,
            max_epochs=1,
            train=DataLoader(regression(360), 4),
            callbacks=[GossipMonitor(every_n_steps=1)],
            recorder=Logged(tmp_path),
            logger=Metrics(),
        )
    rows = ranks[0]["rows"]
    for tag in ("gossip/busy", "gossip/partner_step_lag", "gossip/wait_seconds", "gossip/exchanges"):
        assert any(tag in row for row in rows), tag
    assert all(0 <= row["gossip/busy"] <= 1 for row in rows if "gossip/busy" in row)
    assert any(row.get("gossip/partner_step_lag", 0) < 0 for row in rows), "the others are ahead of rank 0"


class Fails(Uneven):
    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if (self.global_rank, batch_idx) == (1, 10):
            raise RuntimeError("enough of this")


def test_an_exception_on_one_rank_ends_all_ranks_and_is_reported(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    start = time.monotonic()
    with pytest.raises(Exception, match="enough of this"):
        fit(tmp_path, Fails(0.01), asynchronous(), devices=3, max_epochs=5, train=DataLoader(regression(360), 4))
    assert time.monotonic() - start < SOON


@pytest.mark.parametrize("make", [ElasticGossipStrategy, GossipStrategy])
def test_arguments(make: Any) -> None:
    assert make(asynchronous=True).hyperparameters["asynchronous"] is True
    assert make().hyperparameters["asynchronous"] is False
    assert make().scheme.synchronous
    assert not make(asynchronous=True).scheme.synchronous
    with pytest.raises(ValueError, match=r"`delay` must be 0 with `asynchronous=True`, got 3"):
        make(asynchronous=True, period=4, delay=3)
    with pytest.raises(ValueError, match=r"`asynchronous=True` needs gloo"):
        make(asynchronous=True, process_group_backend="nccl")
    with pytest.raises(ValueError, match=r"`asynchronous` must be"):
        make(asynchronous="yes")


def test_a_synchronous_exchange_in_flight_cannot_be_restored() -> None:
    strategy = ElasticGossipStrategy(asynchronous=True)

    def body(rank: Rank) -> None:
        exchange = rank.asynchronous(strategy.scheme.schedule, strategy.scheme.rule, {})
        exchange.load_state_dict({"step": 3, "stats": {}, "in_flight": {"step": 3}})

    with pytest.raises(ValueError, match=r"`asynchronous=True` cannot apply"):
        run_ranks(1, body)
