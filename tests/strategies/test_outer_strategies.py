"""LocalSGD, DiLoCo and elastic gossip with an outer step under Lightning: real fits of forked ranks, and arguments."""

import warnings
from datetime import timedelta
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch.utils.data import DataLoader

import lightning_gossip
from lightning_gossip import DiLoCoStrategy, ElasticGossipStrategy, GossipMonitor, LocalSGDStrategy

pytestmark = pytest.mark.forks

# 6 steps per epoch: an epoch ends during a transfer and during a round
ROUNDS: dict[str, Any] = {"period": 4, "delay": 3}


KINDS = ["local sgd, delay", "diloco, unrounded", "diloco, 16 bits", "outer step, delay", "elastic, 4 bits"]


class TwoLayers(Linear):
    """Two layers, for two fragments."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Sequential(  # type: ignore[assignment]
            torch.nn.Linear(3, 5, dtype=torch.float64), torch.nn.Tanh(), torch.nn.Linear(5, 1, dtype=torch.float64)
        )


class RecordsGlobalParameters(Callback):
    """Records the global parameters and the step counter at the end of training."""

    def __init__(self, recorder: Recorder) -> None:
        self.recorder = recorder

    def on_train_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        exchange = getattr(trainer.strategy, "exchange", None)
        if exchange is None:
            return
        if hasattr(exchange, "global_parameters"):
            self.recorder.seen["global_parameters"] = {
                name: value.clone() for name, value in exchange.global_parameters.items()
            }
        self.recorder.seen["stats"] = exchange.stats


def run(folder: Path, strategy: Any, **kwargs: Any) -> list[dict[str, Any]]:
    pl.seed_everything(3, verbose=False)
    recorder = Recorder(folder)
    callbacks = [RecordsGlobalParameters(recorder), *kwargs.pop("callbacks", ())]
    kwargs.setdefault("max_epochs", 4)
    return fit(folder, kwargs.pop("module", TwoLayers()), strategy, recorder=recorder, callbacks=callbacks, **kwargs)


def parameters(seen: dict[str, Any]) -> torch.Tensor:
    return torch.cat([value.flatten() for value in seen["state"].values()])


class SetsScale(TwoLayers):
    """Sets a parameter that no optimizer owns, as a program does with a copy of a network."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = torch.nn.Parameter(torch.zeros((), dtype=torch.float64))

    def on_train_batch_end(self, *_: Any) -> None:
        if self.trainer.global_step % 5 == 0:
            torch.nn.init.constant_(self.scale, self.trainer.global_step)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.layer.parameters(), lr=0.01)


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["diloco, unrounded", "local sgd, delay", "outer step, delay"])
def test_a_parameter_that_the_module_sets_ends_as_under_ddp(tmp_path: Path, scheme: str) -> None:
    [ddp, _] = run(tmp_path, "ddp_fork_find_unused_parameters_true", module=SetsScale())
    for rank in run(tmp_path, strategy_of(scheme, **ROUNDS), module=SetsScale()):
        torch.testing.assert_close(rank["state"]["scale"], ddp["state"]["scale"], rtol=0, atol=1e-12)


@pytest.mark.cases("local sgd, delay")
@pytest.mark.parametrize("scheme", KINDS)
def test_a_resume_is_exact_during_a_round_and_a_transfer(tmp_path: Path, scheme: str) -> None:
    checkpoint = ModelCheckpoint(tmp_path / "saved", filename="{epoch}", save_top_k=-1)
    unbroken = run(
        tmp_path,
        strategy_of(scheme, **ROUNDS),
        callbacks=[checkpoint],
        enable_checkpointing=True,
        val=DataLoader(regression(), 8),
    )
    resumed = run(
        tmp_path,
        strategy_of(scheme, **ROUNDS),
        ckpt_path=tmp_path / "saved" / "epoch=0.ckpt",
        val=DataLoader(regression(), 8),
    )
    for before, after in zip(unbroken, resumed, strict=True):
        assert torch.equal(parameters(before), parameters(after))
        assert before["step"] == after["step"] == 24
        assert before["metrics"]["val_loss"] == after["metrics"]["val_loss"]
    assert torch.equal(parameters(unbroken[0]), parameters(unbroken[1])), "all ranks end with the consensus model"
    saved = torch.load(next((tmp_path / "saved" / "epoch=0.ckpt.replicas").glob("*/rank_1.pt")), weights_only=True)
    assert saved["lightning_gossip"]["state"]["in_flight"], "no transfer was in flight"


@pytest.mark.long
def test_two_ranks_that_gossip_in_every_round_train_as_under_diloco(tmp_path: Path) -> None:
    """Two protocols give the same result: pairs over shared memory, and the all-reduce over links."""
    diloco = run(
        tmp_path,
        DiLoCoStrategy(
            **ROUNDS, outer_lr=0.7, outer_momentum=0.9, wire_dtype=None, outer_warmup=0, start_method="fork"
        ),
        max_epochs=6,
    )
    outer: Any = {"outer_lr": 0.7, "outer_momentum": 0.9}
    gossip = run(tmp_path, ElasticGossipStrategy(alpha=0.5, **outer, **ROUNDS, start_method="fork"), max_epochs=6)
    plain = run(tmp_path, ElasticGossipStrategy(alpha=0.5, **ROUNDS, start_method="fork"), max_epochs=6)
    torch.testing.assert_close(parameters(diloco[0]), parameters(gossip[0]), rtol=0, atol=1e-12)
    assert (parameters(diloco[0]) - parameters(plain[0])).abs().max() > 1e-3
    assert diloco[0]["stats"].exchanges == 9


@pytest.mark.long
def test_outer_lr_1_and_momentum_0_equal_plain_elastic_gossip_bit_for_bit(tmp_path: Path) -> None:
    assert ElasticGossipStrategy(outer_lr=1.0, outer_momentum=0.0).scheme.outer is None
    explicit = run(tmp_path, ElasticGossipStrategy(outer_lr=1, outer_momentum=0, period=2, start_method="fork"))
    plain = run(tmp_path, ElasticGossipStrategy(period=2, start_method="fork"))
    for one, other in zip(explicit, plain, strict=True):
        assert torch.equal(parameters(one), parameters(other))


@pytest.mark.cases("None")
@pytest.mark.parametrize("wire_dtype", [None, torch.bfloat16])
def test_four_ranks_share_global_parameters_and_exchange_fragments_in_turn(tmp_path: Path, wire_dtype: Any) -> None:
    strategy = DiLoCoStrategy(period=4, delay=3, fragments=2, wire_dtype=wire_dtype, start_method="fork")
    seen = run(tmp_path, strategy, devices=4, train=DataLoader(regression(96), 4))
    for rank in seen:
        assert all(
            torch.equal(value, seen[0]["global_parameters"][name]) for name, value in rank["global_parameters"].items()
        )
        assert rank["stats"].exchanges == 24 // 4 + (24 + 2) // 4


@pytest.mark.long
@pytest.mark.parametrize("name", ["local_sgd_fork", "diloco_fork"])
def test_strategies_can_be_selected_by_name(tmp_path: Path, name: str) -> None:
    seen = run(tmp_path, name, max_epochs=20)
    period = {"local_sgd_fork": 8, "diloco_fork": 15}[name]
    assert seen[0]["stats"].exchanges == 120 // period


def test_every_start_method_has_a_registered_name() -> None:
    from lightning.pytorch.strategies import StrategyRegistry

    for name in ("local_sgd", "diloco"):
        for suffix in ("", "_spawn", "_fork", "_notebook"):
            assert f"{name}{suffix}" in StrategyRegistry
    assert {"DiLoCoStrategy", "LocalSGDStrategy"} <= set(lightning_gossip.__all__)


@pytest.mark.long
def test_training_lowers_the_loss_and_the_monitor_logs_exchanges(tmp_path: Path) -> None:
    class Memory(pl.loggers.logger.DummyLogger):
        logged: dict[str, float] = {}  # noqa: RUF012 - of the forked rank

        def log_metrics(self, metrics: Any, step: int | None = None) -> None:
            self.logged.update(metrics)

    class Keep(Callback):
        def on_fit_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
            [logger] = trainer.loggers
            assert isinstance(logger, Memory)
            recorder.seen["logged"] = dict(logger.logged)

    recorder = Recorder(tmp_path)
    pl.seed_everything(3, verbose=False)
    module = TwoLayers()
    at_start = float(module.training_step(regression()[:], 0).detach())
    seen = fit(
        tmp_path,
        module,
        DiLoCoStrategy(period=4, wire_dtype=None, outer_warmup=0, start_method="fork"),
        recorder=recorder,
        callbacks=[GossipMonitor(every_n_steps=6), Keep()],
        logger=Memory(),
        val=DataLoader(regression(), 8),
        max_epochs=12,
    )
    logged = seen[0]["logged"]
    nbytes = 256  # 26 elements of float64, padded to cache lines
    assert logged["gossip/exchanges"] == 72 // 4
    assert logged["gossip/bytes_sent"] == 72 // 4 * nbytes  # two ranks: half the model, twice
    assert logged["gossip/wait_seconds"] >= 0
    assert logged["gossip/mix_seconds"] > 0
    assert "gossip/partner" not in logged, "DiLoCo has no partners"
    assert logged["gossip/consensus_distance"] < 0.5
    assert seen[0]["metrics"]["val_loss"] < at_start / 2


@pytest.mark.long
def test_ranks_with_unequal_numbers_of_batches_make_equal_numbers_of_steps(tmp_path: Path) -> None:
    class Uneven(TwoLayers):
        def train_dataloader(self) -> Any:
            rows = 48 if self.trainer.global_rank else 80
            return DataLoader(regression(rows), 4)

    recorder = Recorder(tmp_path)
    trainer_arguments: dict[str, Any] = {"use_distributed_sampler": False, "max_epochs": 3}
    pl.seed_everything(3, verbose=False)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=DiLoCoStrategy(period=4, delay=2, start_method="fork"),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        enable_checkpointing=False,
        callbacks=[RecordsGlobalParameters(recorder), recorder],
        **trainer_arguments,
    )
    trainer.fit(Uneven())
    seen = [torch.load(tmp_path / f"rank_{rank}.pt", weights_only=False) for rank in range(2)]
    assert seen[0]["step"] == seen[1]["step"] == 60
    assert seen[0]["stats"].exchanges == seen[1]["stats"].exchanges == 15, "five rounds per epoch"
    for name, value in seen[0]["global_parameters"].items():
        assert torch.equal(value, seen[1]["global_parameters"][name])


@pytest.mark.parametrize(
    ("strategy", "arguments", "message"),
    [
        (DiLoCoStrategy, {"period": 0}, "`period` must be an integer of at least 1, got 0"),
        (DiLoCoStrategy, {"period": 4, "delay": 4}, r"`delay` must be an integer from 0 to 3 .*, got 4"),
        (DiLoCoStrategy, {"period": 4, "fragments": 5}, r"`fragments` must be an integer from 1 to 4 .*, got 5"),
        (DiLoCoStrategy, {"outer_lr": 0}, r"`outer_lr` must be a number in \(0, inf\), got 0"),
        (DiLoCoStrategy, {"outer_momentum": 1.0}, r"`outer_momentum` must be a number in \[0, 1\), got 1.0"),
        (DiLoCoStrategy, {"wire_dtype": "int2"}, "`wire_dtype` must be one of .*'int4', or .*; got 'int2'"),
        (LocalSGDStrategy, {"evaluate": "best"}, "`evaluate` must be one of"),
        (LocalSGDStrategy, {"period": True}, "`period` must be an integer of at least 1, got True"),
        (ElasticGossipStrategy, {"outer_lr": -1}, r"`outer_lr` must be a number in \(0, inf\), got -1"),
        (ElasticGossipStrategy, {"outer_momentum": "0.9"}, r"`outer_momentum` must be a number in \[0, 1\), got '0.9'"),
    ],
)
def test_arguments_are_checked_at_construction(strategy: Any, arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        strategy(**arguments)


def test_unknown_arguments_are_not_swallowed() -> None:
    with pytest.raises(TypeError, match="outer_rate"):
        DiLoCoStrategy(outer_rate=0.7)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="outer_lr"):
        LocalSGDStrategy(outer_lr=0.7)  # type: ignore[call-arg]


def test_hyperparameters_contain_the_arguments() -> None:
    diloco = DiLoCoStrategy(period=50, delay=7, fragments=2, wire_dtype=torch.bfloat16).hyperparameters
    expected = {"period": 50, "delay": 7, "fragments": 2, "wire_dtype": "bfloat16", "evaluate": "consensus"}
    assert diloco.items() >= (expected | {"outer_lr": 0.4, "outer_momentum": 0.7}).items()
    assert "outer_lr" not in LocalSGDStrategy().hyperparameters
    gossip = ElasticGossipStrategy(outer_lr=0.7, outer_momentum=0.9).hyperparameters
    assert gossip.items() >= {"outer_lr": 0.7, "outer_momentum": 0.9}.items()


def test_an_argument_of_diloco_leaves_the_other_defaults() -> None:
    names = ("period", "delay", "fragments", "wire_dtype", "outer_warmup")

    def rounds(**arguments: Any) -> tuple[Any, ...]:
        return tuple(DiLoCoStrategy(**arguments).hyperparameters[name] for name in names)

    # not a hang guard
    assert rounds() == rounds(outer_momentum=0.9, timeout=timedelta(hours=1)) == (15, 0, 1, "int4", 300)
    assert rounds(outer_warmup=0) == (15, 0, 1, "int4", 0)
    assert rounds(period=50) == (50, 0, 1, "int4", 300)
    assert rounds(delay=14, fragments=15) == (15, 14, 15, "int4", 300)
    assert rounds(wire_dtype=None) == (15, 0, 1, None, 300)


def test_more_fragments_than_layers_are_refused(tmp_path: Path) -> None:
    with pytest.raises(Exception, match=r"`fragments` must be at most 1, the layers of this model, got 2"):
        run(tmp_path, DiLoCoStrategy(period=4, fragments=2, start_method="fork"), module=Linear())


class Beginning(Callback):
    """Records the state at the start of training."""

    def __init__(self, recorder: Recorder) -> None:
        self.recorder = recorder

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        moments = trainer.optimizers[0].state_dict()["state"][0]
        self.recorder.seen["begins"] = {
            "weight": pl_module.layer.weight.detach().clone(),  # type: ignore[union-attr, operator]
            "moment": moments["exp_avg"].clone(),
            "updates": trainer.global_step,
        }


@pytest.mark.cases("diloco, 16 bits")
@pytest.mark.parametrize("name", KINDS)
def test_rare_exchanges_continue_from_a_ddp_checkpoint(tmp_path: Path, name: str) -> None:
    """docs/howto/slow_links.md recommends this for a model that is not trained yet."""
    pl.seed_everything(3, verbose=False)
    saves = ModelCheckpoint(tmp_path / "saved", filename="first")
    loader = DataLoader(regression(), batch_size=4)
    fit(tmp_path, Linear(), "ddp_fork", train=loader, max_steps=4, callbacks=[saves], enable_checkpointing=True)
    [path] = (tmp_path / "saved").glob("*.ckpt")
    saved = torch.load(path, weights_only=True)
    recorder = Recorder(tmp_path)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", message=".*Resuming all ranks.*")
        ranks = fit(
            tmp_path, Linear(), strategy_of(name, **ROUNDS), train=loader, max_steps=12, ckpt_path=path,
            recorder=recorder, callbacks=[Beginning(recorder)],
        )  # fmt: skip
    for rank in ranks:
        assert torch.equal(rank["begins"]["weight"], saved["state_dict"]["layer.weight"])
        assert torch.equal(rank["begins"]["moment"], saved["optimizer_states"][0]["state"][0]["exp_avg"])
        assert rank["begins"]["updates"] == 4
        assert not torch.equal(rank["state"]["layer.weight"], saved["state_dict"]["layer.weight"])
    assert torch.equal(ranks[0]["state"]["layer.weight"], ranks[1]["state"]["layer.weight"])
