"""`make benchmark`: its arithmetic against values computed by hand, and a whole run on a tiny task."""

import math
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import psutil
import pytest
import torch
from helpers.waiting import LIMIT

from benchmarks import RESULTS
from benchmarks.from_scratch import timed_runs, tuning, two_nodes
from benchmarks.from_scratch.curves import is_slower, speedups, to_target
from benchmarks.from_scratch.tasks import Labelled
from benchmarks.shared.rows import read

pytestmark = pytest.mark.linux


def curve(accuracies, method="alone", link="", seed="0"):
    return [{"method": method, "link": link, "seed": seed, "seconds": s, "accuracy": a} for s, a in accuracies.items()]


def test_the_first_crossing_of_the_target_counts():
    assert to_target(curve({10: 0.5, 20: 0.7, 30: 0.6, 40: 0.8})) == pytest.approx(17.5)
    assert to_target(curve({10: 0.5, 20: 0.649})) == math.inf


def test_speedups_pair_equal_seeds_and_count_a_miss():
    rows = curve({100: 0.65}) + curve({300: 0.65}, seed="1") + curve({200: 0.65}, seed="2")
    for seed, accuracy in (("1", 0.65), ("0", 0.65), ("2", 0.6)):
        rows += curve({50: accuracy}, "elastic", "100", seed)
    assert speedups(rows, "elastic", "100", "alone") == pytest.approx([6, 2, 0])
    assert speedups(rows, "elastic", "100", "alone", target=0.6) == pytest.approx([6, 2, 4 / 1.1])


def test_only_a_run_that_is_clearly_behind_one_node_is_cut_off():
    alone = curve({20: 0.5, 100: 0.65})
    points = curve({40: 0.5, 50: 0.5, 105: 0.6, 115: 0.6})
    assert [is_slower(point, alone) for point in points] == [False, True, False, True]
    assert not any(is_slower(point, []) for point in points)


def test_runs_take_turns_until_each_has_reached_the_target_or_is_cut_off(monkeypatch):
    gain_per_turn = {"alone": 0.15, "elastic": 0.3, "ddp": 0.01, "downpour": 0.01}

    class Fit:
        def __init__(self, run):
            self.run, self.seconds, self.batches, self.has_diverged = run, 0, 0, False

        def advance(self, batches, seconds):
            self.seconds = seconds

        def accuracy(self, data):
            return 0.1 + gain_per_turn[self.run.method] * self.seconds / 15

    data = (Labelled(torch.zeros(2), torch.zeros(2)),) * 2
    monkeypatch.setattr(two_nodes, "TASK", replace(timed_runs.TASK, data=lambda _: data))
    monkeypatch.setattr(two_nodes, "training", lambda run, _: nullcontext(Fit(run)))
    monkeypatch.setattr(two_nodes, "TURN", 15.0)
    rows = two_nodes.measure([timed_runs.TimedRun(method, "", 0.1, 0) for method in gain_per_turn], [], 70, None)
    assert [row["seconds"] for row in rows] == [15] * 4 + [30] * 4 + [45] * 3 + [60] * 2 + [70]
    assert {row["method"]: row["seconds"] for row in rows} == {"alone": 60, "elastic": 30, "ddp": 45, "downpour": 70}


@pytest.mark.parametrize("best", [0.0025, 0.02, 0.16])
def test_the_best_learning_rate_is_not_at_the_edge(best):
    tried = set()
    assert tuning.best_lr(lambda lr: tried.add(lr) or -abs(math.log(lr / best))) == best
    assert {best / 2, best * 2} <= tried


def test_the_stored_runs_have_the_rates_of_the_stored_search(monkeypatch):
    monkeypatch.setattr(tuning, "trial", lambda run, _: pytest.fail(f"{run} is missing"))
    rates = {method: tuning.tuned_lr(method, RESULTS / two_nodes.TUNING, None) for method in timed_runs.METHODS}
    assert {float(row["lr"]) == rates[row["method"]] for row in read(RESULTS / "time_to_accuracy.csv")} == {True}


@pytest.mark.long
@pytest.mark.forks
def test_runs_reach_the_target_and_leave_no_rank(tmp_path, monkeypatch):
    inputs = torch.randn(2000, 4, generator=torch.Generator().manual_seed(0))
    data = (Labelled(inputs, inputs.argmax(1)),) * 2
    task = replace(timed_runs.TASK, model=partial(torch.nn.Linear, 4, 4), data=lambda _: data)
    monkeypatch.setattr(two_nodes, "TASK", task)
    monkeypatch.setattr(two_nodes, "training", partial(timed_runs.training, task=task))
    monkeypatch.setattr(two_nodes, "TURN", 0.5)
    arguments = ["--methods=elastic,alone", "--links=loopback", f"--seconds={LIMIT}", f"--results-dir={tmp_path}"]
    children = set(psutil.Process().children())
    two_nodes.main(arguments)
    rows = read(tmp_path / "time_to_accuracy.csv")
    assert [line[3] for line in two_nodes.lines(rows)] == ["1 of 1"] * 2
    assert set(psutil.Process().children()) <= children
    two_nodes.main(arguments)
    assert read(tmp_path / "time_to_accuracy.csv") == rows
