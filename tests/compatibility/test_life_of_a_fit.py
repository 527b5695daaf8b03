"""A strategy before, during and after `Trainer.fit`: collectives, copies, the step counter, and the order of exits.

Ranks are forks of the test process. The strategy starts them (`fit`), or they act as a launcher's ranks (`started`).
"""

# a Trainer gets its attributes at run time
# mypy: disable-error-code="attr-defined, union-attr"

import copy
import os
import pickle
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.forked_ranks import fork
from helpers.ports import free_port
from helpers.schemes import strategy_of
from helpers.waiting import LOST_AFTER, SOON, TIMEOUT
from lightning.pytorch.callbacks import Callback
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy

pytestmark = pytest.mark.forks

LAUNCH: Any = {"start_method": "fork", "timeout": TIMEOUT}
SURVIVING: Any = {"min_replicas": 1, "lost_after": LOST_AFTER} | LAUNCH


def started(folder: Path, script: Callable[[int], Any], world_size: int = 2) -> list[Any]:
    """Run ``script`` on ranks as if a launcher had started them, with torch's variables; return the results."""
    port = free_port()

    def become(rank: int) -> None:
        torch.set_num_threads(1)
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), WORLD_SIZE=str(world_size))
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE=str(world_size))
        torch.save(script(rank), folder / f"returned_{rank}.pt")

    assert fork(become, world_size) == [0] * world_size
    return [torch.load(folder / f"returned_{rank}.pt", weights_only=False) for rank in range(world_size)]


def trainer_of(folder: Path, *callbacks: Callback, **strategy: Any) -> pl.Trainer:
    return pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=ElasticGossipStrategy(timeout=TIMEOUT, **strategy),
        max_epochs=1,
        default_root_dir=folder,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=list(callbacks),
    )


def loader() -> Any:
    return DataLoader(regression(), 4)


# -- before training ------------------------------------------------------------------------------------------------


class EarlyCollectives(Recorder):
    """Calls collectives before the strategy is set up, as loggers and `ModelCheckpoint` do."""

    def setup(self, trainer: pl.Trainer, pl_module: pl.LightningModule, stage: str) -> None:
        strategy = trainer.strategy
        strategy.barrier("before all")
        self.seen["received"] = (
            strategy.broadcast(f"by {trainer.global_rank}"),
            strategy.broadcast(trainer.global_rank, 1),
        )
        self.seen["some"] = strategy.reduce_boolean_decision(trainer.global_rank == 1, all=False)


@pytest.mark.parametrize(
    "strategy",
    [ElasticGossipStrategy, pytest.param(DownpourStrategy, marks=pytest.mark.long)],
)
def test_collectives_work_before_the_strategy_is_set_up(tmp_path: Path, strategy: Any) -> None:
    for rank in fit(tmp_path, Linear(), strategy(**LAUNCH), max_epochs=1, recorder=EarlyCollectives(tmp_path)):
        assert (rank["received"], rank["some"]) == (("by 0", 1), True)


@pytest.mark.parametrize("start_method", ["popen", "spawn"])
def test_a_strategy_is_pickled_with_its_launcher(start_method: Any) -> None:
    """A spawned rank receives the strategy in this way, before training."""
    strategy = trainer_of(Path(), start_method=start_method).strategy
    twin = pickle.loads(pickle.dumps(strategy))
    assert twin.hyperparameters == strategy.hyperparameters
    assert type(twin.launcher) is type(strategy.launcher)


# -- in training ----------------------------------------------------------------------------------------------------


class Copies(Callback):
    """Copies and pickles the strategy in mid-training."""

    def on_train_batch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule, *args: Any) -> None:
        for twin in (copy.deepcopy(trainer.strategy), pickle.loads(pickle.dumps(trainer.strategy))):
            assert twin.hyperparameters == trainer.strategy.hyperparameters
            for running in ("exchange", "downpour_stats"):
                assert getattr(twin, running, None) is None, "a copy has no running exchange"


KINDS = pytest.mark.parametrize(
    ("name", "options"),
    [
        ("elastic, delay", LAUNCH),
        ("diloco", LAUNCH),
        ("downpour", LAUNCH),
        ("asynchronous", LAUNCH),
        ("elastic", SURVIVING),
    ],
    ids=["elastic", "diloco", "downpour", "asynchronous", "min_replicas"],
)


@pytest.mark.cases("elastic")
@KINDS
def test_a_strategy_is_copied_without_its_training(tmp_path: Path, name: str, options: Any) -> None:
    """Modules, metrics and callbacks: test_pickling.py."""
    for rank in fit(tmp_path, Linear(), strategy_of(name, **options), max_epochs=1, callbacks=[Copies()]):
        assert rank["step"] > 0


class Polls(Recorder):
    """Reads the step counter continuously in another thread, until `on_fit_end`."""

    def setup(self, trainer: pl.Trainer, pl_module: pl.LightningModule, stage: str) -> None:
        self.over = threading.Event()
        self.seen |= {"errors": [], "steps": [0]}
        self.thread = threading.Thread(target=self.poll, args=(trainer.strategy,), daemon=True)
        self.thread.start()

    def poll(self, strategy: Any) -> None:
        while not self.over.wait(0.0001):
            try:
                if (step := strategy.step) != self.seen["steps"][-1]:
                    self.seen["steps"].append(step)
            except Exception as error:  # noqa: BLE001 - recorded
                self.seen["errors"].append(repr(error))

    def on_fit_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self.over.set()
        self.thread.join()
        super().on_fit_end(trainer, pl_module)


@pytest.mark.cases("elastic")
@KINDS
def test_other_threads_can_read_the_step_counter_at_any_time(tmp_path: Path, name: str, options: Any) -> None:
    for rank in fit(tmp_path, Linear(), strategy_of(name, **options), max_epochs=3, recorder=Polls(tmp_path)):
        assert rank["errors"] == []
        assert rank["steps"] == sorted(rank["steps"])
        assert rank["steps"][-1] == rank["step"] > 0


# -- the end --------------------------------------------------------------------------------------------------------


def test_members_step_and_distance_can_be_read_after_fit(tmp_path: Path) -> None:
    def script(rank: int) -> Any:
        trainer = trainer_of(tmp_path, alpha=0.3)  # two replicas that average would be equal
        trainer.fit(Linear(), loader())
        strategy = trainer.strategy
        return strategy.members, strategy.step, strategy.consensus_distance, strategy.exchange

    for members, step, distance, exchange in started(tmp_path, script):
        assert (members, step, exchange) == ((0, 1), 6, None)
        assert 0 < distance < 1


def test_barrier_broadcast_and_saving_work_after_fit(tmp_path: Path) -> None:
    def script(rank: int) -> Any:
        trainer, module = trainer_of(tmp_path), Linear()
        trainer.fit(module, loader())
        trainer.strategy.barrier("after all")
        trainer.save_checkpoint(tmp_path / "after.ckpt")
        return trainer.strategy.broadcast(f"by {rank}"), module.layer.weight.detach()

    (received, weight), other = started(tmp_path, script)
    assert received == other[0] == "by 0"
    saved = torch.load(tmp_path / "after.ckpt", weights_only=True)
    assert torch.equal(saved["state_dict"]["layer.weight"], weight)
    assert saved["lightning_gossip"]["step"] == 6


class RecordsExchangeEnd(Linear):
    """Records whether exchanges have ended when Lightning moves the model to the CPU."""

    over: Any = None

    def cpu(self) -> Any:
        self.over = self.trainer.strategy.exchange is None
        return super().cpu()


class Sleeps(Callback):
    """Stops rank 1 while it waits for rank 0 at the end, and wakes it up when rank 0 could be gone."""

    def on_train_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if trainer.global_rank == 0:
            time.sleep(1)
            return
        pid = os.getpid()
        if os.fork() == 0:
            time.sleep(0.6)
            os.kill(pid, signal.SIGSTOP)
            time.sleep(1.4)
            os.kill(pid, signal.SIGCONT)
            os._exit(0)


@pytest.mark.faults
def test_rank_zero_exits_last(tmp_path: Path) -> None:
    """Its process holds the run's store, which the others need until they have left."""

    def script(rank: int) -> Any:
        module = RecordsExchangeEnd()
        trainer_of(tmp_path, Sleeps(), evaluate="replica").fit(module, loader())
        return module.over

    assert started(tmp_path, script) == [True, True]


# -- exceptions -----------------------------------------------------------------------------------------------------


class Fails(Callback):
    """Raises an exception on rank 1. The collectives in `on_exception` must not wait for other ranks.

    Args:
        hook: name of the hook that raises.
    """

    def __init__(self, hook: str) -> None:
        self.seconds = 0.0
        setattr(self, hook, self.fail)

    def fail(self, trainer: pl.Trainer, *args: Any) -> None:
        if trainer.global_rank == 1:
            raise ValueError("boom")

    def on_exception(self, trainer: pl.Trainer, pl_module: pl.LightningModule, exception: BaseException) -> None:
        begin = time.monotonic()
        trainer.strategy.barrier("on an exception")
        assert trainer.strategy.broadcast(trainer.global_rank) == trainer.global_rank, "it got another rank's value"
        trainer.save_checkpoint(Path(trainer.default_root_dir) / f"failed_{trainer.global_rank}.ckpt")
        self.seconds = time.monotonic() - begin


@pytest.mark.cases("on_train_end")
@pytest.mark.faults
@pytest.mark.parametrize("hook", ["on_train_batch_end", "on_train_end"])
def test_collectives_after_an_exception_do_not_wait_for_other_ranks(tmp_path: Path, hook: str) -> None:
    """With `on_train_end`, rank 0 is already at the last barrier in `teardown`, which Lightning then calls again."""

    def script(rank: int) -> Any:
        fails = Fails(hook)
        trainer = trainer_of(tmp_path, fails, evaluate="replica")
        with pytest.raises(Exception, match="boom") as raised:
            trainer.fit(Linear(), loader())
        return str(raised.value), fails.seconds, trainer.strategy.exchange

    (first, *others) = started(tmp_path, script)
    assert first[0].startswith("rank 1 stopped at step ")
    for _, seconds, exchange in (first, *others):
        assert 0 < seconds < SOON
        assert exchange is None, "its links are closed"
    assert [path.name for path in tmp_path.glob("*.ckpt*")] == ["failed_0.ckpt"], "only rank 0's replica is saved"


class Boom(Linear):
    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        if self.global_rank == 1 and batch_idx == 3:
            raise ValueError("boom")
        return super().training_step(batch, batch_idx)


class Changes(Recorder):
    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self.seen["changes"] = [str(change) for change in trainer.strategy.changes]


@pytest.mark.faults
def test_a_forked_rank_reports_its_exception_to_the_others(tmp_path: Path) -> None:
    """Lightning calls `on_exception` only in the launching process."""
    torch.save(None, tmp_path / "rank_1.pt")
    seen = fit(tmp_path, Boom(), ElasticGossipStrategy(**SURVIVING), max_epochs=1, recorder=Changes(tmp_path))
    assert seen[0]["changes"] == ["rank 1 left at step 4 (ValueError: boom)"]


# -- a joining rank -------------------------------------------------------------------------------------------------


class BroadcastsInSetup(Recorder):
    """Receives two broadcasts from rank 0 at the start; rank 1 is killed in the first epoch, and rejoins."""

    def setup(self, trainer: pl.Trainer, pl_module: pl.LightningModule, stage: str) -> None:
        own = os.getpid()
        self.seen["received"] = trainer.strategy.broadcast(("first", own)), trainer.strategy.broadcast(("second", own))
        first = self.folder / f"began_{trainer.global_rank}"
        self.rejoined = first.exists()
        first.touch()

    def on_train_batch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule, *args: Any) -> None:
        time.sleep(0.05)
        if trainer.global_rank == 1 and not self.rejoined:
            os.kill(os.getpid(), signal.SIGKILL)
        self.seen["rejoined"] = self.rejoined


@pytest.mark.long
@pytest.mark.faults
def test_a_joining_rank_gets_the_values_broadcast_at_the_start(tmp_path: Path) -> None:
    strategy = ElasticGossipStrategy(restarts=1, **SURVIVING)
    train = DataLoader(regression(960), 4)
    first, joined = fit(tmp_path, Linear(), strategy, max_epochs=1, train=train, recorder=BroadcastsInSetup(tmp_path))
    assert joined["rejoined"]
    assert joined["received"] == first["received"]
    assert [name for name, _ in joined["received"]] == ["first", "second"]
