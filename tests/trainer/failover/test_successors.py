"""How a successor of rank 0 continues each kind of logger, and which of its errors end the run."""

import csv
import os
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.loggers import CometLogger, CSVLogger, Logger, WandbLogger, comet, wandb

from lightning_gossip.trainer.failover.successor import explain
from lightning_gossip.trainer.internals import loggers

pytestmark = pytest.mark.usefixtures("as_process")


def write(logger, step, **metrics):
    logger.log_metrics(metrics, step)
    logger.save()
    return Path(logger.log_dir, "metrics.csv")


def test_ranks_continue_one_csv_file_in_turns_and_drop_an_incomplete_row(tmp_path):
    first, second = CSVLogger(tmp_path), CSVLogger(tmp_path)
    with write(first, 0, loss=3).open("a") as file:
        file.write("2.")
    loggers.point_to_run(second, **loggers.open_runs({"csv": first})["csv"])
    loggers.reopen(second)
    write(second, 1, accuracy=1)
    loggers.reopen(first)
    assert write(first, 2, loss=2).read_text().split() == ["accuracy,loss,step", ",3,0", "1,,1", ",2,2"]


def test_a_rank_that_ends_while_it_adds_a_column_loses_no_row(tmp_path, monkeypatch):
    loggers.save_atomically(logger := CSVLogger(tmp_path), ExitStack())
    file = write(logger, 0, loss=3)
    monkeypatch.setattr(csv.DictWriter, "writerows", lambda *args: sys.exit())
    with pytest.raises(SystemExit):
        write(logger, 1, accuracy=1)
    assert file.read_text().split() == ["loss,step", "3,0"]


def test_wandb_resumes_by_id(monkeypatch):
    client = MagicMock(run=None, Run=MagicMock, RunDisabled=MagicMock)
    for name in ("wandb", "wandb.sdk.lib", "wandb.wandb_run"):
        monkeypatch.setitem(sys.modules, name, client)
    monkeypatch.setattr(wandb, "_WANDB_AVAILABLE", True)
    loggers.point_to_run(logger := WandbLogger(resume="never"), "project", "abc")
    loggers.reopen(logger)
    assert client.init.call_args.kwargs.items() >= {"id": "abc", "resume": "allow"}.items()


def test_comet_resumes_by_key(monkeypatch):
    monkeypatch.setitem(sys.modules, "comet_ml", client := MagicMock())
    monkeypatch.setattr(comet, "_COMET_AVAILABLE", True)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    loggers.point_to_run(logger := CometLogger(mode="create"), "project", "abc")
    loggers.reopen(logger)
    assert client.start.call_args.kwargs.items() >= {"experiment_key": "abc", "mode": "get_or_create"}.items()


class Tracker(Logger):
    name = run_id = None
    log_metrics = log_hyperparams = print

    @property
    def version(self):
        return self.run_id

    @version.setter
    def version(self, run_id):
        self.run_id = run_id


def test_another_logger_resumes_through_the_setter_of_its_version():
    loggers.point_to_run(logger := Tracker(), None, "abc")
    assert logger.run_id == "abc"


def test_a_successor_repeats_only_calls_that_its_loggers_have_ignored(tmp_path, as_process):
    as_process(1)
    assert loggers.writes_on_rank_zero_only(CSVLogger(tmp_path))
    assert not loggers.writes_on_rank_zero_only(Tracker())


class Failing(LightningModule):
    def training_step(self, error):
        raise error

    def on_train_epoch_end(self, error):
        raise error


@pytest.mark.parametrize(
    ("hook", "error", "ends_run"),
    [
        ("on_train_epoch_end", FileNotFoundError, True),
        ("on_train_epoch_end", RuntimeError, True),
        ("on_train_epoch_end", torch.OutOfMemoryError, False),
        ("on_train_epoch_end", torch.AcceleratorError, False),
        ("on_train_epoch_end", SystemExit, False),
        ("training_step", AttributeError, True),
        ("training_step", RuntimeError, False),
    ],
)
def test_only_errors_of_the_script_end_the_run(hook, error, ends_run):
    with pytest.raises(error) as raised:
        getattr(Failing(), hook)(error())
    assert (f"`Failing.{hook}` raised" in str(explain(1, 0, raised.value))) == ends_run
