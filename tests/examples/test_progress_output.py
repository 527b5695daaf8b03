"""What the examples show in a terminal of 80 columns."""

import io
import re
import sys

import pytest
from helpers.fake_images import EXAMPLES, idx_files
from helpers.forked_ranks import run_program


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.forks
def test_the_bar_shows_loss_and_accuracy_and_each_epoch_leaves_a_line(tmp_path, monkeypatch):
    idx_files(tmp_path)
    monkeypatch.setattr(sys, "stderr", Terminal())
    monkeypatch.setattr("tqdm.std._screen_shape_wrapper", lambda: lambda file: (79, 23))
    options = ["--data-dir", tmp_path, "--validation", 20, "--batch-size", 50, "--epochs", 2, "--log-every", 1]
    printed = run_program(tmp_path, EXAMPLES / "mnist.py", [*options, "--devices", 2], 2)
    bar = [line.rstrip() for line in printed if re.match(r"epoch 2/2: +50%", line)][-1]
    assert re.search(r"train_loss=[\d.]+, val_accuracy=[\d.]+\]$", bar)
    assert len(bar) < 80
    assert re.findall(r"epoch (\d)/2: val_accuracy", "\n".join(printed)) == ["1", "2"]


@pytest.mark.forks
def test_redirected_output_has_a_line_for_each_logged_step(tmp_path):
    idx_files(tmp_path)
    options = ["--data-dir", tmp_path, "--validation", 20, "--batch-size", 50, "--epochs", 2, "--log-every", 2]
    printed = run_program(tmp_path, EXAMPLES / "mnist.py", [*options, "--devices", 2], 2)
    assert re.findall(r"step (\d+): train_loss [\d.]+", "\n".join(printed)) == ["2", "4"]
