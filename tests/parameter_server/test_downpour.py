"""Downpour SGD in real `Trainer.fit` runs with real shards: no update is lost or applied twice, no process remains."""

import subprocess
import time
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.checkpoint_files import replica_of
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.lightning_modules import Gan
from helpers.process_list import is_running
from helpers.waiting import TIMEOUT, until
from lightning.pytorch.callbacks import (
    BackboneFinetuning,
    Callback,
    EMAWeightAveraging,
    LearningRateFinder,
    ModelCheckpoint,
)
from lightning.pytorch.loggers import CSVLogger
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy, GossipMonitor
from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.parameter_server.server import process
from lightning_gossip.parameter_server.server.process import ShardProcess

pytestmark = pytest.mark.forks

LR = 0.01
State = dict[str, Tensor]


def downpour(**kwargs: Any) -> DownpourStrategy:
    """Return the summing strategy with fixed shards of the data; `test_balancer.py` tests load balancing."""
    return DownpourStrategy(start_method="fork", timeout=TIMEOUT, load_balancing=False, **{"reduction": "sum"} | kwargs)


class Constant(Linear):
    """A gradient that does not depend on the parameters, so that the expected server parameters are a simple sum."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return self.layer(batch[0]).sum()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=LR)


def initial(module: type[pl.LightningModule] = Constant) -> pl.LightningModule:
    pl.seed_everything(3, verbose=False)
    return module()


def after(epochs: float, rows: Tensor | None = None) -> State:
    """Return the parameters of `Constant` after every row was used once per epoch."""
    x = regression().tensors[0] if rows is None else rows
    state = initial().state_dict()
    state["layer.weight"] -= epochs * LR * x.sum(0, keepdim=True)
    state["layer.bias"] -= epochs * LR * len(x)
    return state


def assert_equal(state: State, expected: State, atol: float = 1e-12) -> None:
    assert state.keys() == expected.keys()
    for name, value in expected.items():
        torch.testing.assert_close(state[name], value, rtol=0, atol=atol)


# -- the rule ---------------------------------------------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore:You defined a `validation_step` but")
def test_a_single_worker_that_exchanges_at_every_step_equals_plain_sgd(tmp_path: Path) -> None:
    """The server is started separately, not by the strategy."""

    class Plain(Linear):
        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=LR)

    data: dict[str, Any] = {"devices": 1, "max_epochs": 4, "use_distributed_sampler": False}
    with closing(ShardProcess()) as shard:
        strategy = downpour(n_push=1, n_pull=1, shard_addresses=[shard.address])
        [alone] = fit(tmp_path, initial(Plain), strategy, **data)
        shard.close(grace=5)
        assert shard._process.returncode == 0, "it ended by itself"
    [expected] = fit(tmp_path, initial(Plain), "auto", **data)
    assert_equal(alone["state"], expected["state"])
    assert alone["step"] == 48


@pytest.mark.cases("two shards")
@pytest.mark.parametrize(
    ("arguments", "accumulate"),
    [
        ({"n_push": 2, "n_pull": 3, "shards": 2, "max_staleness": 1}, 1),
        ({"n_push": 1, "n_pull": 1, "warmup_steps": 5}, 1),
        ({"n_push": 2, "n_pull": 2, "warmup_steps": 2}, 2),
        ({"n_push": 1, "n_pull": 2, "warmup_steps": 2, "max_staleness": 1, "wire_dtype": "int4"}, 1),
    ],
    ids=["two shards", "warm-up", "accumulation", "int4"],
)
def test_after_fit_all_workers_have_the_sum_of_all_updates(tmp_path: Path, arguments: Any, accumulate: int) -> None:
    strategy = downpour(**arguments)
    ranks = fit(tmp_path, initial(), strategy, devices=3, max_epochs=3, accumulate_grad_batches=accumulate)
    for rank in ranks:
        assert_equal(rank["state"], after(3 / accumulate))
        assert all(torch.equal(value, ranks[0]["state"][name]) for name, value in rank["state"].items())
        assert rank["step"] == 3 * 4 // accumulate


@pytest.mark.long
@pytest.mark.parametrize("fails", [False, True])
def test_shards_start_before_the_ranks_connect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: bool) -> None:
    start = ShardProcess.__init__

    def recording(shard: ShardProcess, *args: Any, **kwargs: Any) -> None:
        start(shard, *args, **kwargs)
        (tmp_path / f"{shard.pid}.shard").write_text("late" if torch.distributed.is_initialized() else "early")

    class Failing(Constant):
        def setup(self, stage: str) -> None:
            raise ValueError("no data")

    monkeypatch.setattr(ShardProcess, "__init__", recording)
    with pytest.raises(Exception, match="no data") if fails else nullcontext():
        fit(tmp_path, initial(Failing if fails else Constant), downpour(shards=2), devices=2, max_epochs=1)
    assert [file.read_text() for file in tmp_path.glob("*.shard")] == ["early"] * 2
    until(lambda: not any(is_running(int(file.stem)) for file in tmp_path.glob("*.shard")))


class Ends(Recorder):
    """Records the end time of each step."""

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        time.sleep(0.02)

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        self.seen.setdefault("ends", []).append(time.monotonic())


def test_the_other_workers_start_after_the_warm_up(tmp_path: Path) -> None:
    strategy = downpour(n_push=1, n_pull=1, warmup_steps=5)
    first, *others = fit(tmp_path, initial(), strategy, devices=3, max_epochs=3, recorder=Ends(tmp_path))
    for other in others:
        assert first["ends"][3] < other["ends"][0]
    assert min(other["ends"][0] for other in others) < first["ends"][-1]


def test_a_gan_under_manual_optimization(tmp_path: Path) -> None:
    ranks = fit(tmp_path, initial(Gan), "downpour_notebook", max_epochs=2)
    assert sum(rank["step"] for rank in ranks) == 24
    before = initial(Gan).state_dict()
    for name in ("generator.weight", "discriminator.weight"):
        assert torch.equal(ranks[0]["state"][name], ranks[1]["state"][name])
        assert 0.001 < (ranks[0]["state"][name] - before[name]).abs().max() < 1


@pytest.mark.long
def test_fit_and_test_with_the_registered_name_downpour_fork(tmp_path: Path) -> None:
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="downpour_fork",
        max_epochs=40,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = initial(Linear)
    trainer.fit(module, DataLoader(regression(), 4))
    [tested] = trainer.test(module, DataLoader(regression(), 4), verbose=False)
    assert tested["test_loss"] < 2, "of 14 at the start"


class Backbone(Constant):
    def __init__(self) -> None:
        super().__init__()
        self.backbone = nn.Linear(3, 3, dtype=torch.float64)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.layer.parameters(), lr=LR)


def test_unfreezing_a_parameter_during_training_is_refused_before_the_next_push(tmp_path: Path) -> None:
    finetuning = BackboneFinetuning(unfreeze_backbone_at_epoch=1, backbone_initial_lr=0.001)
    with pytest.raises(Exception, match=r"'backbone\.weight' is trained now, but was not when"):
        fit(tmp_path, initial(Backbone), downpour(n_push=1000), max_epochs=3, callbacks=[finetuning])


# -- the evaluated model and the final model --------------------------------------------------------------------------


class Validated(Recorder):
    """Records the validated parameters, and the model before and after `adopt_consensus`."""

    def on_validation_batch_start(self, trainer: Any, pl_module: Any, *args: Any) -> None:
        self.seen.setdefault("validated", []).append(copy_of(pl_module))

    def on_train_batch_end(self, trainer: Any, pl_module: Any, *args: Any) -> None:
        self.seen.setdefault("trained", []).append(copy_of(pl_module))

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        self.seen["kept"] = copy_of(pl_module)
        self.seen["distance"] = trainer.strategy.consensus_distance
        trainer.save_checkpoint(self.folder / "after_fit.ckpt")
        assert all(torch.equal(value, self.seen["kept"][name]) for name, value in pl_module.state_dict().items())
        trainer.strategy.adopt_consensus()
        super().on_fit_end(trainer, pl_module)


def copy_of(module: pl.LightningModule) -> State:
    return {name: value.clone() for name, value in module.state_dict().items()}


def norm(state: State, minus: State) -> Tensor:
    return torch.cat([(value - minus[name]).flatten() for name, value in state.items()]).norm()


@pytest.mark.cases("consensus")
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
def test_validation_runs_on_the_servers_parameters_or_the_replica(tmp_path: Path, evaluate: str) -> None:
    """No push is due before the end, so the validation itself must send the workers' updates to the server."""
    strategy = downpour(n_push=100, n_pull=100, evaluate=evaluate)
    ranks = fit(
        tmp_path,
        initial(),
        strategy,
        max_epochs=2,
        val=DataLoader(regression(), 48),
        recorder=Validated(tmp_path),
        num_sanity_val_steps=0,
    )
    for rank in ranks:
        in_validation = rank["validated"][-1]
        assert_equal(in_validation, after(2) if evaluate == "consensus" else rank["trained"][-1])
        assert_equal(rank["state"], after(2))
        assert_equal(rank["kept"], after(2) if evaluate == "consensus" else rank["trained"][-1])
    assert not torch.equal(ranks[0]["trained"][-1]["layer.weight"], ranks[1]["trained"][-1]["layer.weight"])
    assert_equal(torch.load(tmp_path / "after_fit.ckpt", weights_only=True)["state_dict"], after(2))
    if evaluate == "consensus":
        zero = {name: torch.zeros_like(value) for name, value in after(2).items()}
        squares = sum(norm(rank["trained"][-1], after(2)) ** 2 for rank in ranks)
        expected_distance = (squares / 2) ** 0.5 / norm(after(2), zero)
        assert ranks[0]["distance"] == pytest.approx(float(expected_distance), rel=1e-9)


class EndsLate(Callback):
    """Delays the last push of rank 1."""

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        if trainer.global_rank == 1:
            time.sleep(0.3)


def test_the_final_model_contains_the_last_updates_of_all_workers(tmp_path: Path) -> None:
    """The replicas remain in the modules, so that only `adopt_consensus` shows the server's parameters."""
    strategy = downpour(n_push=100, evaluate="replica")
    callbacks = [EndsLate()]
    for rank in fit(tmp_path, initial(), strategy, max_epochs=1, callbacks=callbacks, recorder=Validated(tmp_path)):
        assert_equal(rank["state"], after(1))


def test_a_callbacks_final_average_is_averaged_over_ranks_and_not_pushed(tmp_path: Path) -> None:
    average = EMAWeightAveraging(decay=0.5)
    ranks = fit(tmp_path, initial(), downpour(n_push=1, n_pull=1), max_epochs=2, callbacks=[average])
    assert all(torch.equal(value, ranks[0]["state"][name]) for name, value in ranks[1]["state"].items())
    behind = ranks[0]["state"]["layer.bias"] - after(2)["layer.bias"]
    assert 0 < behind < after(0)["layer.bias"] - after(2)["layer.bias"]


def test_the_monitor_logs_downpour_metrics_and_a_validation_ends_the_warm_up(tmp_path: Path) -> None:
    ranks = fit(
        tmp_path,
        initial(),
        downpour(n_push=1, n_pull=1, warmup_steps=1000),
        max_epochs=3,
        val=DataLoader(regression(), 24),
        callbacks=[GossipMonitor(every_n_steps=3)],
        logger=CSVLogger(tmp_path, name="run"),
    )
    [path] = tmp_path.rglob("metrics.csv")
    tags = set(path.read_text().splitlines()[0].split(","))
    counts = ("staleness", "pushes", "pulls", "bytes_sent", "wait_seconds")
    assert {"gossip/consensus_distance", *(f"downpour/{name}" for name in counts)} <= tags
    assert_equal(ranks[1]["state"], after(3))


# -- the learning-rate finder -----------------------------------------------------------------------------------------


class Finder(LearningRateFinder):
    """Changes nothing, but runs at the start of the fit or of some epochs, as a finder for finetuning does."""

    def __init__(self, *epochs: int) -> None:
        super().__init__(min_lr=1e-3, num_training_steps=7, update_attr=False)
        self.epochs = epochs

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        if not self.epochs:
            self.lr_find(trainer, pl_module)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        if trainer.current_epoch in self.epochs:
            self.lr_find(trainer, pl_module)


@pytest.mark.cases("replica")
@pytest.mark.parametrize(
    ("epochs", "arguments"),
    [((), {"warmup_steps": 5}), ((0, 2), {}), ((0, 2), {"warmup_steps": 100}), ((2,), {"evaluate": "replica"})],
    ids=["before fit", "twice", "in the warm-up", "replica"],
)
def test_the_learning_rate_finder_does_not_change_training(
    tmp_path: Path, epochs: tuple[int, ...], arguments: Any
) -> None:
    strategy = downpour(n_push=2, n_pull=3, **arguments)
    finder = Finder(*epochs)
    for rank in fit(tmp_path, initial(), strategy, max_epochs=4, callbacks=[finder], recorder=Validated(tmp_path)):
        assert_equal(rank["state"], after(4))
        assert rank["step"] == 24


# -- checkpoints ------------------------------------------------------------------------------------------------------


class Starts(Recorder):
    """Records the replica, the step counter and the server's state at the first batch."""

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        if "start" not in self.seen:
            self.seen["start"] = copy_of(pl_module)
            self.seen["start_step"] = trainer.strategy.step
            if trainer.world_size == 1:
                self.seen["server"] = trainer.strategy.exchange.state_dict()["server"]


def train(
    folder: Path, epochs: int, path: Any = None, devices: int = 2, callbacks: Any = (), **arguments: Any
) -> tuple[list[dict[str, Any]], Path]:
    folder.mkdir(exist_ok=True)
    saves = ModelCheckpoint(dirpath=folder / "saved", save_last=True)
    ranks = fit(
        folder,
        initial(),
        downpour(**arguments),
        devices=devices,
        max_epochs=epochs,
        callbacks=[saves, *callbacks],
        recorder=Starts(folder),
        ckpt_path=path,
        enable_checkpointing=True,
    )
    return ranks, folder / "saved" / "last.ckpt"


@pytest.mark.long
def test_a_resume_loses_no_update_and_another_world_size_starts_from_the_server(tmp_path: Path) -> None:
    _, path = train(tmp_path / "first", 2, n_push=5, n_pull=3)
    server = replica_of(path, 0)[KEY]["state"]["server"]
    assert "server" not in replica_of(path, 1)[KEY]["state"]
    saved = torch.load(path, weights_only=True)["state_dict"]
    assert torch.equal(server["parameters"][0], torch.cat([saved["layer.weight"].flatten(), saved["layer.bias"]]))
    replicas = [replica_of(path, rank)["state_dict"] for rank in range(2)]
    assert not torch.equal(replicas[0]["layer.weight"], replicas[1]["layer.weight"])

    ranks, _ = train(tmp_path / "same", 4, path, n_push=5, n_pull=3, shards=2)
    for number, rank in enumerate(ranks):
        assert all(torch.equal(rank["start"][name], value) for name, value in replicas[number].items())
        assert (rank["start_step"], rank["step"]) == (12, 24)
        assert_equal(rank["state"], after(4))

    ranks, _ = train(tmp_path / "found", 2, path, callbacks=[Finder()])
    for rank in ranks:
        assert (rank["start_step"], rank["step"]) == (12, 24), "Lightning forgets the epochs done when the finder runs"
        assert_equal(rank["state"], after(4))

    ranks, _ = train(tmp_path / "other", 3, path, devices=3, n_push=100, warmup_steps=100)
    for rank in ranks:
        assert rank["start_step"] == 12
        assert all(torch.equal(rank["start"][name], value) for name, value in saved.items())
        assert all(torch.equal(value, ranks[0]["state"][name]) for name, value in rank["state"].items())


@pytest.mark.long
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
def test_resuming_a_finished_run_gives_the_servers_parameters(tmp_path: Path, evaluate: str) -> None:
    _, path = train(tmp_path / "first", 2, n_push=5, n_pull=3)
    strategy = downpour(n_push=5, n_pull=3, evaluate=evaluate)
    ranks = fit(tmp_path, initial(), strategy, max_epochs=2, recorder=Validated(tmp_path), ckpt_path=path)
    server = torch.load(path, weights_only=True)["state_dict"]
    for number, rank in enumerate(ranks):
        kept = server if evaluate == "consensus" else replica_of(path, number)["state_dict"]
        assert all(torch.equal(rank["kept"][name], value) for name, value in kept.items())
        assert all(torch.equal(rank["state"][name], value) for name, value in server.items())


def test_a_resume_restores_the_servers_optimizer(tmp_path: Path) -> None:
    arguments: dict[str, Any] = {
        "devices": 1,
        "n_push": 1,
        "n_pull": 1,
        "server_optimizer": partial(torch.optim.Adagrad, lr=0.05),
    }
    _, path = train(tmp_path, 1, **arguments)
    saved = replica_of(path, 0)[KEY]["state"]["server"]
    [[rank], _] = train(tmp_path, 2, path, **arguments)
    [before], [now] = saved["optimizer"], rank["server"]["optimizer"]
    assert before["sum"].abs().max() > 0
    assert all(torch.equal(before[name], now[name]) for name in before)
    assert torch.equal(saved["parameters"][0], rank["server"]["parameters"][0])


# -- normal and failed ends -------------------------------------------------------------------------------------------


class Raising(Callback):
    """Raises an exception on one rank during training; rank 0 records its shards' processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        if trainer.is_global_zero:
            (self.folder / "pids").write_text(
                " ".join(str(process.pid) for process in trainer.strategy.exchange.processes)
            )
        if trainer.current_epoch == 2 and trainer.global_rank == 1:
            raise ValueError("boom")


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.launches
def test_an_exception_on_one_worker_ends_the_server_processes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # new processes, as users have: forked shards are not their rank's children
    monkeypatch.setattr(process, "subprocess", subprocess)
    with pytest.raises(Exception, match="boom"):
        fit(tmp_path, initial(), downpour(shards=2), devices=3, max_epochs=500, callbacks=[Raising(tmp_path)])
    pids = (tmp_path / "pids").read_text().split()
    assert len(pids) == 2
    until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids))


# -- arguments --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"n_push": 0}, "`n_push` must be an integer of at least 1, got 0"),
        ({"n_pull": 1.5}, "`n_pull` must be an integer of at least 1, got 1.5"),
        ({"shards": 0}, "`shards` must be an integer of at least 1, got 0"),
        ({"shard_addresses": ["here"]}, "`shard_addresses` must be a list of distinct strings 'host:port'"),
        ({"shard_addresses": ["a:1", "b:2"], "shards": 3}, "`shards` must be 2, the number of `shard_addresses`"),
        ({"server_optimizer": torch.optim.LBFGS}, "`server_optimizer` must be one of"),
        ({"server_optimizer": partial(torch.optim.SGD, learning=1)}, "`server_optimizer` must have keywords that"),  # type: ignore[call-arg]
        ({"max_staleness": -1}, "`max_staleness` must be an integer of at least 0, got -1"),
        ({"warmup_steps": True}, "`warmup_steps` must be an integer of at least 0, got True"),
        ({"evaluate": "mean"}, "`evaluate` must be one of 'consensus', 'replica'; got 'mean'"),
        ({"timeout": 5}, "`timeout` must be a positive datetime.timedelta, got 5"),  # not a hang guard
    ],
)
def test_arguments_are_checked_at_construction(arguments: Any, message: str) -> None:
    with pytest.raises(ValueError) as raised:  # noqa: PT011 - the message is compared below
        DownpourStrategy(**arguments)
    assert message in str(raised.value)


def test_arguments_in_a_runs_metadata() -> None:
    strategy = DownpourStrategy(
        shard_addresses=["a:1", "b:2"], server_optimizer=partial(torch.optim.Adagrad, lr=0.1), max_staleness=3
    )
    assert strategy.hyperparameters.items() >= {"n_push": 5, "n_pull": 5, "shards": 2, "max_staleness": 3}.items()
    assert strategy.hyperparameters["shard_addresses"] == ["a:1", "b:2"]
    assert strategy.hyperparameters["server_optimizer"] == {"class": "torch.optim.Adagrad", "lr": 0.1}
