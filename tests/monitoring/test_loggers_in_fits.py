"""Loggers in scripts with several ranks: which folder each rank writes to, and the hint to the per-rank logger."""

import logging
import multiprocessing
import time
import warnings
from unittest.mock import Mock

import lightning.pytorch as pl
import pytest
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.logged_curves import scalars
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy, RankTensorBoardLogger
from lightning_gossip.monitoring import logger_keys, run_folder

pytestmark = pytest.mark.forks


class LogsFold(Linear):
    def on_train_batch_end(self, *args):
        self.log("fold", float(self.fold))


@pytest.fixture(autouse=True)
def new_script(monkeypatch):
    monkeypatch.setenv("LIGHTNING_GOSSIP_RUN_FOLDERS", "{}")
    monkeypatch.setattr(run_folder, "_handed_on", {})
    monkeypatch.setattr(logger_keys, "keys", set())


def fit_fold(kind, disks, logger, fold=0):
    strategy = ElasticGossipStrategy(min_replicas=1 if kind == "min_replicas" else None)
    trainer = pl.Trainer(
        strategy="ddp" if kind == "ddp" else strategy,
        accelerator="cpu",
        devices=disks.count("a"),
        num_nodes=len(set(disks)),
        logger=logger,
        log_every_n_steps=1,
        max_steps=2,
        enable_progress_bar=False,
    )
    (module := LogsFold()).fold = fold
    trainer.fit(module, DataLoader(regression(), 4))


KINDS = {"gossip": "aa", "gossip on two nodes": "ab", "min_replicas": "aa", "ddp": "aa"}


@pytest.mark.long
@pytest.mark.parametrize("habit", ["a summary", "a summary with the same arguments", "time stamps"])
@pytest.mark.parametrize("kind", KINDS)
def test_each_fold_is_in_its_folder_if_rank_zero_logs_summaries(tmp_path, kind, habit):
    def script(rank):
        warnings.filterwarnings("error", "Rank 0 has no RankTensorBoardLogger")
        if habit != "time stamps":
            warnings.filterwarnings("error", "RankTensorBoardLogger")
        pl.utilities.rank_zero_only.rank = rank  # as on import
        folders = []
        for fold in range(3):
            logger = RankTensorBoardLogger("logs", name=f"at 12.{fold}{rank}" if habit == "time stamps" else None)
            fit_fold(kind, KINDS[kind], logger, fold)
            folders.append(logger.log_dir)
            if rank == 0:
                summary = RankTensorBoardLogger("logs", name=None, version=None if "same" in habit else "summary")
                summary.log_metrics({"score": 1.0}, fold)
                summary.finalize("success")
        return folders

    folders, of_rank_one = run_nodes(tmp_path, KINDS[kind], script)
    assert folders == of_rank_one, logs_of(tmp_path, 1)
    for fold, folder in enumerate(folders):
        for rank in range(2):
            assert scalars(tmp_path / "a" / folder / f"rank_{rank}", "fold") == [(0, fold), (1, fold)]
    assert not list(tmp_path.glob("*/logs/summary/rank_1"))


@pytest.mark.cases("gossip")
@pytest.mark.parametrize("kind", KINDS)
def test_a_logger_that_rank_zero_constructs_first_is_not_taken_for_the_next(tmp_path, monkeypatch, kind):
    has_samples, has_looked = (multiprocessing.get_context("fork").Event() for _ in range(2))

    def script(rank):
        pl.utilities.rank_zero_only.rank = rank
        fit_fold(kind, KINDS[kind], logger=False)
        if rank == 0:
            RankTensorBoardLogger("logs", name="samples").log_metadata({})
            has_samples.set()
            assert has_looked.wait(LIMIT)
        else:
            assert has_samples.wait(LIMIT)
            monkeypatch.setattr(run_folder, "time", Mock(wraps=time, sleep=lambda s: (has_looked.set(), time.sleep(s))))
        logger = RankTensorBoardLogger("logs", name="finetune")
        folder = logger.log_dir
        has_looked.set()
        fit_fold(kind, KINDS[kind], logger)
        return folder

    assert run_nodes(tmp_path, KINDS[kind], script) == ["logs/finetune/version_0"] * 2, logs_of(tmp_path, 1)
    assert scalars(tmp_path / "a/logs/finetune/version_0/rank_1", "fold") == [(0, 0), (1, 0)]
    assert not list(tmp_path.glob("*/logs/samples/*/rank_1"))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["gossip", "ddp"])
def test_the_trainer_of_rank_zero_may_have_further_loggers(tmp_path, kind):
    """Rank 1 is ahead in the second fold. Until its Trainer runs, it has the folder of rank 0's logger of that line."""
    has_looked = multiprocessing.get_context("fork").Event()

    def script(rank):
        pl.utilities.rank_zero_only.rank = rank
        for fold, names in enumerate(([], ["shared"])):
            own = ["samples"] if rank == 0 else []
            if (rank, fold) == (0, 1):
                assert has_looked.wait(LIMIT)
            loggers = [RankTensorBoardLogger("logs", name) for name in own + names]
            if (rank, fold) == (1, 1):
                folder = loggers[0].log_dir
                has_looked.set()
                assert folder == "logs/samples/version_0"
            fit_fold(kind, "aa", loggers or False, fold)
        return rank

    assert run_nodes(tmp_path, "aa", script) == [0, 1], logs_of(tmp_path, 1)
    assert scalars(tmp_path / "a/logs/shared/version_0/rank_1", "fold") == [(0, 1), (1, 1)]
    assert not list(tmp_path.glob("a/logs/samples/*/rank_1/*"))


class RecordsMessages(Recorder):
    def setup(self, *args, **kwargs):
        handler, messages = logging.Handler(), self.seen.setdefault("messages", [])
        handler.emit = lambda record: messages.append(record.getMessage())
        log = logging.getLogger("lightning.pytorch.utilities.rank_zero")
        log.setLevel(logging.INFO)
        log.addHandler(handler)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "lines"), [("default", 1), ("none", 0), ("per rank", 0)])
def test_one_line_names_the_per_rank_logger(tmp_path, kind, lines):
    both = [pl.loggers.CSVLogger(tmp_path), RankTensorBoardLogger(tmp_path, "ranks")]
    options = {"logger": {"default": True, "none": False, "per rank": both}[kind], "log_every_n_steps": 1}
    ranks = fit(tmp_path, Linear(), strategy_of("elastic"), recorder=RecordsMessages(tmp_path), max_epochs=2, **options)
    assert [sum("RankTensorBoardLogger" in line for line in rank["messages"]) for rank in ranks] == [lines, 0]
