"""The benchmark of Downpour's accuracy: what each run is given, and which runs its tables compare."""

from types import SimpleNamespace

import pytest
import torch

from benchmarks.downpour import accuracy, tables, training
from benchmarks.shared.rows import read

pytestmark = pytest.mark.linux

OF_0_9 = """\
workers,n_push,lr,momentum,epochs,checks,seed,seconds,validation_loss,validation_accuracy,test_loss,test_accuracy,cores
1,0,0.03,0.9,20,1,0,4.3,0.07,0.96,0.03,0.96,2
2,5,0.03,0.9,20,1,0,8.7,0.10,0.96,0.07,0.92,2
"""


@pytest.fixture
def fits(monkeypatch):
    """The strategy and the learning rate of each fit, which does not train."""
    seen = []

    def make_trainer(strategy, **_):
        return SimpleNamespace(fit=lambda model, *_, **__: seen.append((strategy, model.lr)))

    monkeypatch.setattr(training, "make_trainer", make_trainer)
    monkeypatch.setattr(training, "DownpourStrategy", lambda *_, reduction, **__: reduction)
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)
    monkeypatch.setattr(accuracy.pl, "seed_everything", lambda *_, **__: None)
    return seen


def run(folder, *options):
    accuracy.main(["iris", "--seeds", "0", "--workers", "1", "2", "--results-dir", str(folder), *options])


def test_only_the_sum_divides_the_learning_rate_and_both_share_the_single_process(tmp_path, fits):
    for reduction in ("sum", "mean", "mean"):
        run(tmp_path, "--lr", "0.5", "--n-push", "4", "--reduction", reduction)
    assert fits == [("auto", 0.5), ("sum", 0.125), ("mean", 0.5)]


def test_rows_without_a_reduction_count_as_sums(tmp_path, fits, capsys):
    (tmp_path / "downpour_iris.csv").write_text(OF_0_9)
    run(tmp_path)
    assert not fits
    run(tmp_path, "--reduction", "mean")
    rows = read(tmp_path / "downpour_iris.csv")
    assert [row["reduction"] for row in rows] == ["sum", "sum", "mean"]
    assert [row["test_accuracy"] for row in rows[:2]] == ["0.96", "0.92"]
    assert "less the single process'" in capsys.readouterr().out.rpartition("reduction mean")[2].splitlines()[2]


def test_an_interrupted_sum_keeps_its_folder():
    names = [accuracy.Setting(3, 3, 0.1, 0.0, 6, 3, 7, reduction).folder_name for reduction in ("sum", "mean")]
    assert names[0] == "workers3-n_push3-lr0.1-momentum0.0-epochs6-checks3-seed7" != names[1]


def test_each_reduction_has_its_own_line():
    common = {"workers": "3", "n_push": "3", "lr": "0.1", "epochs": "6", "seed": "0"}
    lines = tables.gather([common | {"reduction": reduction} for reduction in ("mean", "sum")], 0.1)
    assert list(lines) == ["3 workers, n_push 3", '3 workers, n_push 3, reduction="mean"']
