"""Loggers that earlier versions have pickled, for example among a checkpoint's hyperparameters, keep logging."""

import pickle
from pathlib import Path

import pytest
from helpers.forked_fit import Linear, fit
from helpers.logged_curves import scalars
from helpers.schemes import strategy_of

from lightning_gossip import GossipMonitor

STORED = {file.stem.removeprefix("logger_"): file for file in sorted(Path(__file__).parent.glob("stored/logger_*"))}


@pytest.fixture(params=STORED)
def logger(request, tmp_path, monkeypatch):
    monkeypatch.setenv("LIGHTNING_GOSSIP_RUN_FOLDERS", "{}")  # restored afterwards
    monkeypatch.chdir(tmp_path)
    return pickle.loads(STORED[request.param].read_bytes())


def test_a_stored_logger_writes_to_its_version(as_process, logger, tmp_path):
    twin = pickle.loads(pickle.dumps(logger))
    twin.log_metrics({"x": 1.0}, 4)
    twin.log_metadata({"seen": True})
    twin.finalize("success")
    assert scalars(tmp_path / "logs/run/version_3/rank_0", "old-x") == [(4, 1.0)]


@pytest.mark.forks
@pytest.mark.cases("0.8.0")
def test_a_stored_logger_serves_all_ranks_of_a_fit(logger, tmp_path):
    fit(tmp_path, Linear(), strategy_of("elastic"), logger=logger, callbacks=[GossipMonitor(1)], max_epochs=1)
    for rank in range(2):
        assert scalars(tmp_path / f"logs/run/version_3/rank_{rank}", "old-gossip/exchanges")
