"""The benchmark of a GPT's loss beside DDP, on the CPU."""

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from benchmarks import ROOT
from benchmarks.gpu import loss
from benchmarks.shared.rows import read

pytestmark = pytest.mark.linux

TEXT = ROOT / "examples" / "data" / "tiny_shakespeare.txt"
RUN = loss.Run("tiny", TEXT.stat().st_size, ranks=4, batch_size=2, steps=5, lr=1e-3, setup="gossip", seed=0)


def batches(run, rank):
    text = loss.Text(run, TEXT)
    text.trainer = SimpleNamespace(global_rank=rank)
    return torch.stack([inputs for inputs, _ in text.train_dataloader()])


def test_each_step_of_ddp_has_the_windows_of_all_ranks():
    of_ranks = torch.cat([batches(RUN, rank) for rank in range(RUN.ranks)], dim=1)
    assert torch.equal(batches(replace(RUN, setup="ddp"), 0), of_ranks)
    assert len(of_ranks.flatten(0, 1).unique(dim=0)) == RUN.steps * RUN.ranks * RUN.batch_size
    assert not torch.equal(batches(replace(RUN, seed=1), 0), batches(RUN, 0))


def test_a_loss_is_divided_by_that_of_the_same_seed():
    losses = [("ddp", "0", "2"), ("ddp", "1", "4"), ("gossip", "1", "5"), ("gossip", "0", "2.1"), ("gossip", "2", "9")]
    rows = [dict(zip(("setup", "seed", "loss"), row, strict=True)) for row in losses]
    assert loss.over_ddp(rows, "gossip") == pytest.approx([1.25, 1.05])


def test_too_little_text_is_an_error_before_any_run(tmp_path, capsys):
    with pytest.raises(SystemExit):
        loss.main(["--rehearse", f"--data-dir={TEXT}", f"--results-dir={tmp_path}"])
    assert "the run needs 32,000" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.long
@pytest.mark.forks
def test_the_rehearsal_trains_near_ddp(tmp_path):
    small = ["--ranks=2", "--steps=20", "--lrs=0.003", "--setups=ddp,gossip,gossip-outer", "--text-bytes=100000"]
    assert loss.main(["--rehearse", *small, f"--data-dir={TEXT}", f"--results-dir={tmp_path}"]) == 0
    rows = read(tmp_path / "gpu_loss.csv")
    assert [float(row["loss"]) < 0.8 * math.log(256) for row in rows] == [True] * 3
    assert loss.over_ddp(rows, "gossip") == pytest.approx([1], abs=0.05)
