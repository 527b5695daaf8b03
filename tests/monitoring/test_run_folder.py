"""The version folder of a run: choosing it, sharing its name with other ranks, and writing its metadata."""

from __future__ import annotations

import os
from datetime import timedelta
from pathlib import Path

import pytest
from helpers.waiting import TIMEOUT
from torch.distributed import HashStore

from lightning_gossip.coordination.store.server import listen
from lightning_gossip.monitoring import run_folder
from lightning_gossip.monitoring.pairing import LoggerId
from lightning_gossip.monitoring.run_folder import GroupStore


def test_waiting_for_rank_zero_ends_with_an_explanation() -> None:
    with pytest.raises(RuntimeError, match=r"Rank 2 got no log folder .* number 5 .* within 0\.1 s.* on every rank"):
        run_folder.fetch(GroupStore(HashStore(), 2, 4), LoggerId(5, "a", ("a/0",)), timeout=timedelta(seconds=0.1))


def test_loggers_with_other_lines_and_arguments_are_paired_by_their_order() -> None:
    store, folder = HashStore(), run_folder.RunFolder("logs", "", 3, "")
    run_folder.publish(GroupStore(store, 0, 2), LoggerId(1, "if", ("if/0",)), folder)
    with pytest.warns(UserWarning, match="by their order"):
        found = run_folder.fetch(GroupStore(store, 1, 2), LoggerId(1, "else", ("else/0",)), timedelta(seconds=0.1))
    assert found == folder


def test_ranks_meet_in_torchruns_store_before_they_have_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    agent = listen("127.0.0.1", 0, TIMEOUT)
    for name, value in {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": agent.port, "RANK": 1, "WORLD_SIZE": 2}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(run_folder.attempts, "prefix", lambda: "attempt/0/")
    logger, folder = LoggerId(1, "a", ("a/0",)), run_folder.RunFolder("logs", "", 3, "")
    run_folder.publish(GroupStore(agent, 0, 2), logger, folder)
    assert run_folder.fetch(run_folder.group_store(), logger) == folder
    run_folder._agent_store.cache_clear()


def test_a_rank_that_is_ahead_waits_for_the_logger_of_its_own_lines() -> None:
    second_fold, published = LoggerId(1, "fold", ("fold/1", "arguments/1")), {"fold/0", "summary/0", "arguments/1"}
    assert second_fold.match(published.__contains__) is None
    assert second_fold.match((published | {"fold/1"}).__contains__) == "fold/1"


def test_a_folder_created_by_another_run_meanwhile_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_folder, "next_version", lambda root: 0)  # both list before either creates a folder
    assert [run_folder.reserve_version(str(tmp_path)) for _ in range(3)] == [0, 1, 2]


def test_a_failed_write_leaves_the_old_metadata(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run_folder.write_metadata(str(tmp_path), {"alpha": 0.1})

    def fail(source: str, target: str) -> None:
        raise OSError("disk full")

    monkeypatch.setattr(os, "replace", fail)
    with pytest.raises(OSError, match="disk full"):
        run_folder.write_metadata(str(tmp_path), {"alpha": 0.2})
    assert run_folder.read_metadata(str(tmp_path)) == {"alpha": 0.1}
    assert [file.name for file in tmp_path.iterdir()] == ["metadata.json"]
