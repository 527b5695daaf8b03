"""The report of real runs that were interrupted and resumed, and of DDP beside them."""

import os
import signal
from contextlib import suppress
from functools import partial

import lightning.pytorch as pl
import pandas as pd
import pytest
import torch
from helpers.forked_fit import Linear, fit, regression
from torch.multiprocessing import ProcessExitedException
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy, GossipMonitor, RankTensorBoardLogger
from lightning_gossip.tools.report.command import read_runs, write_report

pytestmark = pytest.mark.filterwarnings("ignore:.*(many workers|exists and is not empty|dirpath has changed)")


@pytest.fixture(autouse=True)
def _without_figures(monkeypatch):
    monkeypatch.setattr("lightning_gossip.tools.report.figures.draw", lambda *args, **kwargs: [])
    monkeypatch.setenv("LIGHTNING_GOSSIP_RUN_FOLDERS", "{}")  # restored afterwards
    monkeypatch.setenv("PL_GLOBAL_SEED", "0")
    monkeypatch.setenv("PL_SEED_WORKERS", "0")


class Interrupted(Linear):
    def __init__(self, stops_at=None, width=1):
        super().__init__()
        self.save_hyperparameters("width")
        self.stops_at = stops_at

    def on_train_batch_start(self, batch, index):
        if self.global_step == self.stops_at and self.global_rank == 0:
            if self.trainer.world_size == 1:
                raise ZeroDivisionError
            os.kill(os.getpid(), signal.SIGTERM)


def on_two_ranks(folder, seed, strategy=None, stops_at=None, **options):
    """Train four epochs of six steps, into a new version."""
    pl.seed_everything(seed, verbose=False)
    fit(
        folder,
        Interrupted(stops_at),
        strategy or ElasticGossipStrategy(period=2, start_method="fork"),
        val=DataLoader(regression(), 24),
        logger=RankTensorBoardLogger(folder / "logs", name=None),
        callbacks=[] if strategy else [GossipMonitor()],
        enable_checkpointing=True,
        max_epochs=4,
        **options,
    )


def alone(folder, seed=0, epochs=4, resume=None, saves_to=None, **arguments):
    """Train epochs of one step in this process, into a new version. ``resume`` is a version and an epoch."""
    pl.seed_everything(seed, verbose=False)
    trainer = pl.Trainer(
        accelerator="cpu",
        logger=RankTensorBoardLogger(folder / "logs", name=None),
        callbacks=[pl.callbacks.ModelCheckpoint(saves_to, f"{seed}-{{epoch}}", save_top_k=-1)],
        max_epochs=epochs,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    path = None
    if resume:
        path = (saves_to or folder / f"logs/version_{resume[0]}/checkpoints") / f"{seed}-epoch={resume[1]}.ckpt"
    data = DataLoader(regression(), 48)
    with suppress(ZeroDivisionError):
        trainer.fit(Interrupted(**arguments), data, data, ckpt_path=path)


def tables(folder):
    write_report([folder / "logs"], folder / "report")
    return [pd.read_csv(folder / "report" / name) for name in ("summary.csv", "groups.csv")]


def validated_steps(folder):
    runs = read_runs([folder / "logs"]).values()
    return {run.path.name: run.evaluations("val_loss")["step"].tolist() for run in runs}


@pytest.mark.forks
def test_a_seed_that_got_sigterm_is_left_out_until_it_is_resumed(tmp_path, capsys):
    on_two_ranks(tmp_path, 0)
    with pytest.raises(ProcessExitedException, match="143"):
        on_two_ranks(tmp_path, 1, stops_at=8)
    runs, groups = tables(tmp_path)
    assert groups["val_loss"].item() == runs["val_loss"][0]
    assert runs["finished"].tolist() == ["yes", "no"]
    assert "version_1 has not finished" in capsys.readouterr().err
    assert "(1 of 2)" in (tmp_path / "report" / "groups.md").read_text(encoding="utf-8")

    saved = max(tmp_path.glob("logs/version_1/checkpoints/*.ckpt"), key=os.path.getmtime)
    on_two_ranks(tmp_path, 1, ckpt_path=saved)
    runs, groups = tables(tmp_path)
    assert groups[["runs", "val_loss_count", "updates"]].to_numpy().tolist() == [[2, 2, 24]]
    assert validated_steps(tmp_path) == {"version_0": [5, 11, 17, 23], "version_1": [5, 11, 17, 23]}


@pytest.mark.forks
def test_ddp_and_gossip_have_equal_updates(tmp_path):
    on_two_ranks(tmp_path, 0)
    on_two_ranks(tmp_path, 0, "ddp_fork")
    assert tables(tmp_path)[0]["updates"].tolist() == [24, 24]


@pytest.mark.forks
@pytest.mark.parametrize("by_another_script", [False, True])
def test_a_seed_that_was_also_evaluated_stays_in_its_group(tmp_path, monkeypatch, by_another_script):
    def trainer(logger):
        strategy = ElasticGossipStrategy(period=2, start_method="fork")
        return pl.Trainer(accelerator="cpu", devices=2, strategy=strategy, logger=logger, max_epochs=1)

    monkeypatch.setattr(Interrupted, "configure_optimizers", lambda self: torch.optim.SGD(self.parameters(), 0.1))
    data = DataLoader(regression(), 24)
    for seed in (0, 1):
        pl.seed_everything(seed, verbose=False)
        module = Interrupted()
        (last := trainer(RankTensorBoardLogger(tmp_path / "logs", name=None))).fit(module, data, data)
    if by_another_script:
        last = trainer(RankTensorBoardLogger(tmp_path / "logs", name=None, version=1))
    last.validate(module, data)
    assert tables(tmp_path)[1]["runs"].tolist() == [2]


def test_a_script_may_flush_its_logger_with_finalize(tmp_path, monkeypatch):
    monkeypatch.setattr(Interrupted, "on_train_end", lambda self: self.logger.finalize("finished"))
    alone(tmp_path)
    assert tables(tmp_path)[0]["finished"].tolist() == ["yes"]


def test_a_run_is_joined_through_several_resumes(tmp_path, capsys):
    alone(tmp_path, epochs=6, stops_at=4)
    alone(tmp_path, epochs=6, resume=(0, 1), stops_at=3)
    assert validated_steps(tmp_path) == {"version_0": [0, 1, 2]}
    alone(tmp_path, epochs=6, resume=(1, 2))
    assert validated_steps(tmp_path) == {"version_0": [0, 1, 2, 3, 4, 5]}
    assert tables(tmp_path)[0][["finished", "updates"]].to_numpy().tolist() == [["yes", 6]]
    assert "version_2 continues" in capsys.readouterr().err


def test_seeds_with_one_checkpoint_directory_continue_themselves(tmp_path):
    for seed in range(2):
        alone(tmp_path, seed, saves_to=tmp_path, stops_at=2)
    alone(tmp_path, 0, saves_to=tmp_path, resume=(0, 1))
    assert validated_steps(tmp_path) == {"version_0": [0, 1, 2, 3], "version_1": [0, 1]}


def test_a_finished_run_can_be_extended_but_loses_nothing(tmp_path):
    alone(tmp_path, epochs=2)
    alone(tmp_path, epochs=4, resume=(0, 1))
    alone(tmp_path, epochs=3, resume=(0, 1))
    assert validated_steps(tmp_path) == {"version_0": [0, 1, 2, 3], "version_2": [2]}


def with_callback(folder, callback, steps, **options):
    logger = RankTensorBoardLogger(folder / "logs", name=None)
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "log_every_n_steps": 1}
    trainer = pl.Trainer(accelerator="cpu", logger=logger, callbacks=[callback], max_steps=steps, **quiet)
    data = DataLoader(regression(), 12)
    trainer.fit(Linear(), data, data, **options)


def test_a_finished_run_is_extended_from_a_checkpoint_of_its_last_batch(tmp_path):
    saves = partial(pl.callbacks.ModelCheckpoint, tmp_path / "saved", "{step}", every_n_train_steps=4)
    with_callback(tmp_path, saves(), steps=8)
    with_callback(tmp_path, saves(), steps=16, ckpt_path=tmp_path / "saved" / "step=8.ckpt")
    assert tables(tmp_path)[0][["finished", "updates"]].to_numpy().tolist() == [["yes", 16]]


def test_a_fit_that_tests_in_its_last_hook_has_finished(tmp_path):
    def test(trainer, module):
        trainer.test(module, DataLoader(regression(), 48), verbose=False)

    with_callback(tmp_path, pl.callbacks.LambdaCallback(on_fit_end=test), steps=8)
    assert tables(tmp_path)[0][["finished", "updates"]].to_numpy().tolist() == [["yes", 8]]


def test_a_resume_with_other_settings_is_another_experiment(tmp_path):
    alone(tmp_path, stops_at=2)
    alone(tmp_path, resume=(0, 1), width=2)
    assert validated_steps(tmp_path) == {"version_0": [0, 1], "version_1": [2, 3]}


def test_a_seed_that_is_trained_again_stays_in_its_group(tmp_path):
    alone(tmp_path, 0)
    alone(tmp_path, 1, stops_at=2)
    alone(tmp_path, 1)
    assert tables(tmp_path)[1][["runs", "val_loss_count"]].to_numpy().tolist() == [[3, 2]]


@pytest.mark.parametrize("finished", [(), (1,), (2,)])
def test_a_sweep_in_progress_compares_nothing_with_an_unfinished_run(tmp_path, finished):
    for width in (1, 2):
        alone(tmp_path, width=width, stops_at=None if width in finished else 2)
    write_report([tmp_path / "logs"], tmp_path / "report", baseline="One device, width 1")
    groups = pd.read_csv(tmp_path / "report" / "groups.csv")
    assert groups["val_loss_count"].tolist() == [width in finished for width in (1, 2)]
    assert "val_loss_difference" not in groups
