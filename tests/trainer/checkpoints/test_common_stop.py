"""The files that a signal leaves on each node, and what a signal may interrupt."""

import shutil
import signal
import time
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from helpers.failing_fits import (
    STEPS,
    Normalized,
    at,
    common_stops,
    emergencies,
    fitting,
    preempt,
    preempt_at_once,
    spike,
)
from helpers.forked_fit import fit, recorded, regression
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT, until
from lightning.pytorch.callbacks import Checkpoint, EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader

from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.trainer.launch import blocked_ranks

pytestmark = [pytest.mark.forks, pytest.mark.faults]

BOTH = (0, 1)


@pytest.fixture(autouse=True)
def _no_deadline(monkeypatch):
    monkeypatch.setattr(blocked_ranks, "DEADLINE", LIMIT)


def check_same_bits(folder, disks, *faults, **settings):
    unbroken = run_nodes(folder, disks.upper(), fitting(**settings))
    assert run_nodes(folder, disks, fitting(*faults, **settings)) == [None] * len(disks)
    left = common_stops(folder), emergencies(folder)
    resumed = run_nodes(folder, disks, fitting(**settings))
    assert None not in resumed, logs_of(folder, 0)
    torch.testing.assert_close(resumed[-1]["state"], unbroken[-1]["state"], rtol=0, atol=0)
    return left


@pytest.mark.cases("two nodes")
@pytest.mark.parametrize(
    ("disks", "settings"),
    [
        pytest.param("ab", {"scheme": "diloco, delay"}, id="two nodes"),
        pytest.param("a", {}, id="one rank"),
        pytest.param("aabb", {"options": {"replica_size": 2}}, id="replica_size"),
        pytest.param("aa", {"saving": {"save_on_exception": True}}, id="save_on_exception"),
        pytest.param("aa", {"plugins": [AsyncCheckpointIO()]}, id="asynchronous plugin"),
    ],
)
def test_node_0_gets_the_checkpoint_and_a_later_one_replaces_all_files(tmp_path, disks, settings):
    # in the first epoch, so that a rank which is ahead cannot make the last step the common one
    [regular], lone = check_same_bits(tmp_path, disks, at(2, preempt, ranks=(len(disks) - 1,)), **settings)
    assert regular.is_relative_to(tmp_path / "a")
    assert [path.relative_to(tmp_path).parts[0] for path in lone] == sorted(set(disks) - {"a"})
    assert list(tmp_path.rglob("last-signal-*")) + emergencies(tmp_path) == []


@pytest.mark.long
def test_node_1_leads_the_next_run_if_node_0_is_gone_after_its_signal(tmp_path):
    run_nodes(tmp_path, "ab", fitting(at(2, preempt, ranks=BOTH), scheme="diloco"))
    shutil.rmtree(tmp_path / "a")
    assert torch.load(*emergencies(tmp_path))[KEY]["outer"]
    assert [rank["first"] for rank in run_nodes(tmp_path, "bc", fitting(scheme="diloco"))] == [2, 2]


def test_the_emergency_checkpoint_stays_if_the_regular_one_fails(tmp_path):
    def fail_together(trainer):
        if not trainer.strategy.is_alone:
            spike()

    faults = at(2, preempt, ranks=BOTH), at(2, fail_together, "on_save_checkpoint", ranks=(1,))
    run_nodes(tmp_path, "aa", fitting(*faults))
    assert common_stops(tmp_path) == []
    assert [rank["first"] for rank in run_nodes(tmp_path, "aa", fitting())] == [2, 2]


@pytest.mark.long
def test_a_run_that_early_stopping_has_ended_does_not_train_on(tmp_path):
    def run(*faults):
        stopping = EarlyStopping("val_loss", patience=1, min_delta=100)
        return run_nodes(tmp_path, "aa", fitting(stopping, *faults, max_epochs=9))

    assert run(at(2 * STEPS, preempt, "on_validation_start", BOTH)) == [None, None]
    assert [(rank["first"], rank["last"]) for rank in run()] == [(2 * STEPS, 2 * STEPS)] * 2


@pytest.mark.long
def test_a_second_ctrl_c_does_not_wait_for_the_step(tmp_path):
    def press_twice(_):
        for _ in range(2):
            signal.raise_signal(signal.SIGINT)
            time.sleep(1.1)
        Path("continued").touch()

    run_nodes(tmp_path, "aa", fitting(at(2, press_twice)))
    assert not (tmp_path / "a/continued").exists()
    assert (len(common_stops(tmp_path)), len(emergencies(tmp_path))) == (0, 1)


def test_a_checkpoint_within_an_epoch_continues_that_epoch(tmp_path):
    check_same_bits(tmp_path, "aa", at(STEPS + 3, spike, ranks=BOTH), saving={"every_n_train_steps": 4})


def test_sigterm_lets_the_last_hook_of_validate_finish(tmp_path, monkeypatch):
    class Exporting(Normalized):
        def validation_step(self, batch, batch_idx):
            preempt()

        def on_validation_epoch_end(self):
            looks = []
            signal.getsignal(signal.SIGURG).listeners.append(looks.append)
            until(lambda: len(looks) > 2)  # an overdue rank is interrupted at the first one
            Path("exported").touch()

    def body(rank):
        strategy = strategy_of("elastic", start_method="popen")
        trainer = pl.Trainer(accelerator="cpu", devices=1, strategy=strategy, logger=False, enable_progress_bar=False)
        trainer.validate(Exporting(), DataLoader(regression(4), 4))

    monkeypatch.setattr(blocked_ranks, "DEADLINE", 0)
    run_nodes(tmp_path, "a", body)
    assert (tmp_path / "a/exported").exists(), logs_of(tmp_path, 0)
    assert "SIGTERMException" in logs_of(tmp_path, 0).splitlines()[-1]


class Initializes(Normalized):
    """Initializes its weights when training starts, as the models of some libraries do."""

    def on_train_start(self):
        recorded(self)["has_started"] = True
        self.layer[1].reset_parameters()


@pytest.mark.cases("elastic-12-no data", "elastic-2-fewer steps")
@pytest.mark.parametrize(("step", "how"), [(2, "no data"), (12, "no data"), (12, "no batches"), (2, "fewer steps")])
@pytest.mark.parametrize("name", ["ddp", "elastic", "downpour"])
def test_a_fit_that_only_loads_the_checkpoint_of_a_signal_calls_no_training_hook(tmp_path, name, step, how):
    run_nodes(tmp_path, "aa", fitting(at(step, preempt, ranks=BOTH), scheme="elastic" if name == "ddp" else name))
    [path] = common_stops(tmp_path)
    flags = {
        "no data": {"train": DataLoader(regression(0), 4)},
        "no batches": {"limit_train_batches": 0},
        "fewer steps": {"max_steps": 1},
    }
    strategy = DDPStrategy(start_method="fork") if name == "ddp" else strategy_of(name)
    for rank in fit(tmp_path, Initializes(), strategy, ckpt_path=path, max_epochs=2, **flags[how]):
        assert "has_started" not in rank
        torch.testing.assert_close(rank["state"], torch.load(path)["state_dict"])


@pytest.mark.long
@pytest.mark.parametrize("limit", [{"max_steps": 4}, {"max_time": {"seconds": 0.001}}], ids=["steps", "time"])
@pytest.mark.parametrize("fault", [preempt, preempt_at_once])
def test_a_run_that_has_reached_another_limit_than_its_epochs_is_completed(tmp_path, limit, fault):
    step = limit.get("max_steps", 1)
    assert run_nodes(tmp_path, "aa", fitting(at(step, fault, ranks=BOTH), **limit)) == [None, None]
    [path] = common_stops(tmp_path) + emergencies(tmp_path)
    resumed = run_nodes(tmp_path, "aa", fitting(path=path, **limit))
    assert [(rank["first"], rank["last"]) for rank in resumed] == [(step, step)] * 2


class Several(Checkpoint):
    """Passes its hooks on to a callback for each metric."""

    def __init__(self):
        self.savers = [ModelCheckpoint(monitor="val_loss")]

    def setup(self, trainer, pl_module, stage):
        for saver in self.savers:
            saver.setup(trainer, pl_module, stage)

    def on_validation_end(self, trainer, pl_module):
        for saver in self.savers:
            saver.on_validation_end(trainer, pl_module)


@pytest.mark.cases("ab-None")
@pytest.mark.parametrize(("disks", "dirpath"), [("aa", None), ("ab", None), ("ab", "own")])
def test_any_checkpoint_callback_is_enough_for_a_signal_to_save(tmp_path, disks, dirpath):
    def script(*faults, path=None):
        def body(rank):
            pl.seed_everything(0, verbose=False)
            several, model, nodes = Several(), Normalized(), len(set(disks.lower()))
            if dirpath:
                several.dirpath = dirpath
            trainer = pl.Trainer(
                accelerator="cpu",
                devices=2 // nodes,
                num_nodes=nodes,
                strategy=strategy_of("elastic", start_method="popen"),
                max_epochs=2,
                logger=CSVLogger(Path.cwd()),
                callbacks=[several, *faults],
            )
            trainer.fit(model, DataLoader(regression(), 4), DataLoader(regression(8), 4), ckpt_path=path)
            return model.state_dict()

        return body

    unbroken = run_nodes(tmp_path, disks.upper(), script())
    assert run_nodes(tmp_path, disks, script(at(2, preempt, ranks=BOTH))) == [None, None]
    [path] = common_stops(tmp_path)
    folder = dirpath or "lightning_logs/version_0/checkpoints"
    assert [file.parent for file in (path, *emergencies(tmp_path))] == [tmp_path / d / folder for d in sorted({*disks})]
    torch.testing.assert_close(run_nodes(tmp_path, disks, script(path=path)), unbroken, rtol=0, atol=0)
