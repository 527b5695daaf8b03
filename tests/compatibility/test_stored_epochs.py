"""A mid-epoch checkpoint of an earlier version finishes its epoch with the batches that this version had left."""

import json
import shutil

import numpy as np
import pytest
import write_hook_results
from helpers.awkward_sizes import batches_of, train
from write_awkward_sizes import SCRIPTS, STORED

pytestmark = [pytest.mark.forks, pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint")]


def stored(folder, name):
    shutil.unpack_archive(STORED / "awkward_sizes_fc192f1.zip", folder)
    return folder / name / "step=4.ckpt", json.loads((folder / name / "left.json").read_text())


@pytest.mark.cases("drop_last")
@pytest.mark.parametrize("name", SCRIPTS)
def test_the_epoch_ends_as_it_was_saved(tmp_path, name):
    path, left = stored(tmp_path, name)
    ranks = train(tmp_path / "run", SCRIPTS[name](), ckpt_path=path)
    assert batches_of(ranks, 0) == left
    assert len(batches_of(ranks, 1)) == (20 if name == "drop_last" else 22), "the next epoch has DDP's batches"


@pytest.mark.long
def test_so_does_it_after_a_second_resume(tmp_path):
    path, left = stored(tmp_path, "balanced")
    first = train(tmp_path / "first", SCRIPTS["balanced"](), ckpt_path=path, save_every=8, max_epochs=1)
    second = train(tmp_path / "second", SCRIPTS["balanced"](), ckpt_path=tmp_path / "first/step=8.ckpt")
    assert sorted(batches_of(first, 0, until=8) + batches_of(second, 0)) == left


@pytest.mark.parametrize("version", ["0.14.0", "0.15.0"])
def test_the_recorded_numbers_of_a_hook_are_restored_but_no_count_without_its_sum(version, tmp_path):
    shutil.unpack_archive(STORED / f"hook_results_{version}.zip", tmp_path)
    ranks = write_hook_results.train(tmp_path, ckpt_path=tmp_path / "step=8.ckpt")
    for rank, weight in zip(ranks, (1.0, 1.5), strict=True):
        assert rank["seen"] == [(weight, pytest.approx(np.cos(1)), False)] * 4
        assert type(rank["seen"][0][1]) is np.float32
        assert rank["accuracy"] == 1
