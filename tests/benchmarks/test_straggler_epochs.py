"""The stragglers' benchmark times epochs in which every batch is trained."""

import pytest

from benchmarks import RESULTS
from benchmarks.shared.rows import read
from benchmarks.stragglers.__main__ import main


def test_no_stored_epoch_has_dropped_a_batch():
    assert {int(row["batches"]) / int(row["steps"]) for row in read(RESULTS / "stragglers.csv")} == {4}


@pytest.mark.forks
def test_with_a_step_hook_the_epoch_lasts_for_the_stragglers_whole_shard(tmp_path):
    main(["--setups=asynchronous-hook", "--steps=8", "--rounds=1", f"--results-dir={tmp_path}"])
    _, straggler = read(tmp_path / "stragglers.csv")
    assert (straggler["batches"], straggler["batches_of_rank_0"]) == ("32", "8")
    assert float(straggler["seconds"]) >= 8 * 0.06
