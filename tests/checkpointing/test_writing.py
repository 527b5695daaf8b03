"""Rare cases of the files of a save: chains of equal tensors, foreign paths, and checkpoints that are folders."""

import errno
import os
from pathlib import Path

import pytest
import torch
from helpers.forked_ranks import run_processes
from helpers.waiting import until

from lightning_gossip.checkpointing.disk import KEY, Disk
from lightning_gossip.checkpointing.loading import Ranks
from lightning_gossip.checkpointing.writing import CheckpointWriter

pytestmark = pytest.mark.forks


def saves_of(rank, size):
    return CheckpointWriter(Ranks(lambda: rank, lambda: tuple(range(size)), lambda _, call: call(), lambda _: None))


def test_a_tensor_is_found_whose_equal_on_another_rank_is_left_out_there(tmp_path):
    def body(rank):
        replica = {"all": torch.zeros(512), "some": torch.full((512,), float(rank == 0))}
        replica["odd keys"] = {torch.float32: torch.ones(512), (1, 2): torch.ones(512), None: torch.ones(512)}
        saves_of(rank, 3).save(tmp_path / "last.ckpt", {}, lambda: replica)
        loaded = saves_of(rank, 3).load(tmp_path / "last.ckpt").replica
        torch.testing.assert_close({name: loaded[name] for name in replica}, replica)

    run_processes(tmp_path, 3, body)


def test_a_path_in_a_checkpoint_leads_to_no_other_file_system(tmp_path):
    def body(rank):
        import fsspec

        save_id, read = "0" * 16, []
        fsspec.filesystem("memory").pipe(f"/far.ckpt.replicas/{save_id}/rank_0.pt", b"code")
        with (tmp_path / "a.ckpt").open("wb") as file:
            torch.save({KEY: {"save_id": save_id, "world_size": 1, "path": "memory://far.ckpt"}}, file)

        class Watched(Disk):
            def read(self, path, mapped=False):
                read.append(path)
                return super().read(path, mapped)

        assert "is missing" in saves_of(0, 1).load(tmp_path / "a.ckpt", Watched()).problem
        return read

    assert all(path.startswith(str(tmp_path)) for path in run_processes(tmp_path, 1, body)[0])


def test_a_checkpoint_that_is_a_folder_keeps_its_latest_save(tmp_path):
    class Folders(Disk):
        def write_checkpoint(self, contents, path, wait, then):
            super().write_checkpoint(contents, f"{path}/contents.pt", wait, then)

    def body(rank):
        saves = saves_of(0, 1)
        return [saves.save(tmp_path / "last", {}, lambda: {"step": 1}, Folders())[1] for _ in range(2)]

    [(_, second)] = run_processes(tmp_path, 1, body)
    assert os.listdir(tmp_path / "last.replicas") == [second]


def test_a_checkpoint_appears_only_after_the_wait_for_replica_files(tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_gossip.checkpointing.disk._LARGE", 0)
    path, seen = tmp_path / "last.ckpt", []

    def wait():
        seen.append(torch.load(path)["step"])
        if len(seen) == 1:
            raise TimeoutError("of a barrier")

    Disk().write({"step": 1}, str(path))
    with pytest.raises(TimeoutError, match=r"^of a barrier$"):
        Disk().write_checkpoint({"step": 2}, str(path), wait, lambda: seen.append("then"))
    assert list(tmp_path.iterdir()) == [path]
    Disk().write_checkpoint({"step": 3}, str(path), wait, lambda: seen.append(torch.load(path)["step"]))
    assert seen == [1, 1, 3]


@pytest.mark.parametrize("nfs", [False, True], ids=["local", "open files keep a name"])
def test_large_files_of_earlier_saves_are_gone_on_return_and_then_closed(tmp_path, monkeypatch, nfs):
    monkeypatch.setattr("lightning_gossip.checkpointing.disk._LARGE", 0)

    def held():
        return [path for path in Path("/proc/self/fd").iterdir() if str(tmp_path / "last") in os.path.realpath(path)]

    class Watched(Disk):
        def remove(self, path):
            attempts.append(bool(held()))
            if nfs and held():
                raise OSError(errno.ENOTEMPTY, "Directory not empty")
            super().remove(path)

    def body(rank):
        saves = saves_of(0, 1)
        saves.save(tmp_path / "last0", {}, lambda: {"step": 1}, Watched())
        (tmp_path / "last0").unlink()
        _, save_id = saves.save(tmp_path / "last1", {}, lambda: {"step": 2}, Watched())
        assert [path.name for path in tmp_path.glob("*.replicas/*")] == [save_id]
        until(lambda: not held())
        return attempts

    attempts = []
    assert run_processes(tmp_path, 1, body) == [[True, False] if nfs else [True]]


def test_the_home_folder_is_resolved_and_a_url_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    Disk().write({"step": 3}, "~/a.pt")
    assert torch.load(tmp_path / "a.pt") == Disk().read("~/a.pt") == {"step": 3}
    with pytest.raises(ValueError, match=r"memory://a\.pt is not a local path"):
        Disk().write({}, "memory://a.pt")
