"""Saves to a folder that behaves as Mountpoint for S3 documents it: no rename, and no write after `fsync`."""

import errno
import json
import os

import pytest
import torch
from helpers.waiting import until

from lightning_gossip.checkpointing import disk
from lightning_gossip.monitoring.metadata import METADATA_FILE, write_metadata


@pytest.fixture(params=[True, False], ids=["large", "small"])
def written(request, monkeypatch):
    """Return the names of the files that are written."""
    names, synced, save = [], set(), torch.save

    def refuse(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    def save_slowly(contents, file):
        names.append(os.path.basename(file.name))
        synced.clear()
        if request.param and file.name.endswith(".tmp"):  # it is synced while it is written
            until(lambda: file.fileno() in synced)
            raise OSError(errno.EPERM, "Operation not permitted")
        save(contents, file)

    monkeypatch.setattr(disk, "_buckets", set(), raising=False)
    monkeypatch.setattr(os, "replace", refuse)
    monkeypatch.setattr(os, "fsync", synced.add)
    monkeypatch.setattr(torch, "save", save_slowly)
    return names


def test_a_checkpoint_is_written_directly_once_its_replica_files_are_complete(tmp_path, written):
    for name in ("first", "second"):
        disk.write_atomically({"name": name}, tmp_path / name, wait=lambda: written.append("waited"))
        assert torch.load(tmp_path / name) == {"name": name}
    assert written == [".first.tmp", "waited", "first", "waited", "second"]
    assert sorted(os.listdir(tmp_path)) == ["first", "second"]


def test_the_metadata_of_a_run_is_written_directly(tmp_path, written):
    write_metadata(str(tmp_path), {"ranks": 2})
    assert json.loads((tmp_path / METADATA_FILE).read_text()) == {"ranks": 2}
    assert os.listdir(tmp_path) == [METADATA_FILE]
