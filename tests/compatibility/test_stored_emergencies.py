"""Emergency checkpoints of earlier releases are still found, and give the run that they gave then."""

import shutil
from functools import partial

import pytest
import torch
from helpers.own_nodes import logs_of, run_nodes
from write_emergencies import FRONT_ENDS, train
from write_examples import STORED


@pytest.mark.forks
@pytest.mark.cases("lightning", "loop")
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_run_resumes_from_an_emergency_checkpoint_of_0_5_0(tmp_path, front_end):
    if front_end == "hugging_face":
        pytest.importorskip("helpers.hugging_face_trainers")
    shutil.unpack_archive(STORED / "emergencies_0.5.0.zip", tmp_path)
    [emergency] = (tmp_path / front_end).rename(tmp_path / "a").glob("saved/last-emergency-*")
    emergency.touch()  # unpacking does not keep the order of the files' times
    ended = run_nodes(tmp_path, "ab", partial(train, front_end, False))
    assert None not in ended, logs_of(tmp_path, 0)
    torch.testing.assert_close(ended, torch.load(tmp_path / f"{front_end}.pt"), rtol=0, atol=0)
