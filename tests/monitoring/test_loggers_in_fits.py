"""Loggers in scripts with several ranks: which folder each rank writes to, and the hint to the per-rank logger."""

import logging
import warnings
from pathlib import Path

import lightning.pytorch as pl
import pytest
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.logged_curves import scalars
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy, RankTensorBoardLogger

pytestmark = [pytest.mark.forks, pytest.mark.long]


class LogsFold(Linear):
    def on_train_batch_end(self, *args):
        self.log("fold", float(self.fold))


@pytest.mark.parametrize(("kind", "disks"), [("gossip", "aa"), ("gossip", "ab"), ("min_replicas", "aa"), ("ddp", "aa")])
def test_each_fold_is_in_its_folder_if_rank_zero_logs_summaries(tmp_path, kind, disks):
    def script(rank):
        warnings.filterwarnings("error", "RankTensorBoardLogger")
        pl.utilities.rank_zero_only.rank = rank  # as on import
        for fold in range(3):
            strategy = ElasticGossipStrategy(min_replicas=1 if kind == "min_replicas" else None)
            trainer = pl.Trainer(
                strategy="ddp" if kind == "ddp" else strategy,
                accelerator="cpu",
                devices=disks.count("a"),
                num_nodes=len(set(disks)),
                logger=RankTensorBoardLogger("logs", name=None),
                log_every_n_steps=1,
                max_steps=2,
                enable_progress_bar=False,
            )
            (module := LogsFold()).fold = fold
            trainer.fit(module, DataLoader(regression(), 4))
            if rank == 0:
                summary = RankTensorBoardLogger("logs", name=None, version="summary")
                summary.log_metrics({"score": 1.0}, fold)
                summary.finalize("success")
        return Path(trainer.logger.log_dir).name

    assert run_nodes(tmp_path, disks, script) == ["version_2"] * 2, logs_of(tmp_path, 1)
    for fold in range(3):
        for rank in range(2):
            assert scalars(tmp_path / f"a/logs/version_{fold}/rank_{rank}", "fold") == [(0, fold), (1, fold)]
    assert not list(tmp_path.glob("*/logs/summary/rank_1"))


class RecordsMessages(Recorder):
    def setup(self, *args, **kwargs):
        handler, messages = logging.Handler(), self.seen.setdefault("messages", [])
        handler.emit = lambda record: messages.append(record.getMessage())
        log = logging.getLogger("lightning.pytorch.utilities.rank_zero")
        log.setLevel(logging.INFO)
        log.addHandler(handler)


@pytest.mark.parametrize(("kind", "lines"), [("default", 1), ("none", 0), ("per rank", 0)])
def test_one_line_names_the_per_rank_logger(tmp_path, monkeypatch, kind, lines):
    monkeypatch.setenv("LIGHTNING_GOSSIP_RUN_FOLDERS", "{}")  # restored afterwards
    both = [pl.loggers.CSVLogger(tmp_path), RankTensorBoardLogger(tmp_path, "ranks")]
    options = {"logger": {"default": True, "none": False, "per rank": both}[kind], "log_every_n_steps": 1}
    ranks = fit(tmp_path, Linear(), strategy_of("elastic"), recorder=RecordsMessages(tmp_path), max_epochs=2, **options)
    assert [sum("RankTensorBoardLogger" in line for line in rank["messages"]) for rank in ranks] == [lines, 0]
