"""The version folder of a run: choosing it, sharing its name with other ranks, and writing its metadata."""

import os
from datetime import timedelta
from pathlib import Path

import pytest
from helpers.waiting import TIMEOUT
from torch.distributed import HashStore

from lightning_gossip.coordination.store.server import listen
from lightning_gossip.monitoring import logger_keys, metadata, run_folder
from lightning_gossip.monitoring.run_folder import GroupStore


def test_waiting_for_rank_zero_ends_with_an_explanation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_folder, "_TIMEOUT", timedelta(seconds=0.1))
    monkeypatch.setattr(run_folder, "_PATIENCE", timedelta(0))
    monkeypatch.setattr(logger_keys, "keys", {"a/1"})
    with pytest.raises(RuntimeError, match=r"no log folder from rank 0 within 0\.1 s.* arguments on every rank"):
        run_folder.fetch(GroupStore(HashStore(), 2, 4), "a/1", or_only=False)
    with pytest.raises(RuntimeError, match=r"no log folder from rank 0 within 0\.1 s.* Trainer of every rank"):
        run_folder.fetch_of_trainer(HashStore())


def test_ranks_meet_in_torchruns_store_before_they_have_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    agent = listen("127.0.0.1", 0, TIMEOUT)
    for name, value in {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": agent.port, "RANK": 1, "WORLD_SIZE": 2}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(run_folder.attempts, "prefix", lambda: "attempt/0/")
    key, folder = "a/1", run_folder.RunFolder("logs", "", 3, "")
    run_folder.publish(GroupStore(agent, 0, 2), key, folder)
    assert run_folder.fetch(run_folder.group_store(), key, or_only=False) == folder
    run_folder._agent_store.cache_clear()


def test_a_folder_created_by_another_run_meanwhile_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_folder, "next_version", lambda root: 0)  # both list before either creates a folder
    assert [run_folder.reserve_version(str(tmp_path)) for _ in range(3)] == [0, 1, 2]


def test_a_failed_write_leaves_the_old_metadata(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    metadata.write_metadata(str(tmp_path), {"alpha": 0.1})

    def fail(source: str, target: str) -> None:
        raise OSError("disk full")

    monkeypatch.setattr(os, "replace", fail)
    with pytest.raises(OSError, match="disk full"):
        metadata.write_metadata(str(tmp_path), {"alpha": 0.2})
    assert metadata.read_metadata(str(tmp_path)) == {"alpha": 0.1}
    assert [file.name for file in tmp_path.iterdir()] == ["metadata.json"]
