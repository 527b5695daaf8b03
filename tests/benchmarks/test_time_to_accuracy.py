"""`make benchmark`: its arithmetic against values computed by hand, and a whole run on a tiny task."""

import math
import time
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import psutil
import pytest
import torch
from helpers.waiting import LIMIT

from benchmarks import RESULTS
from benchmarks.from_scratch import timed_runs, tuning, two_nodes
from benchmarks.from_scratch.curves import is_slower, speedups, to_target, with_limit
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


def test_the_limit_has_the_batches_of_one_model_at_the_steady_speed_of_two_nodes():
    def run(method, link, *points, seed="0"):
        names = ("seconds", "batches", "accuracy")
        key = {"method": method, "link": link, "seed": seed, "lr": "0.1"}
        return [key | dict(zip(names, point, strict=True)) for point in points]

    rows = run("no-exchange", "100", (10, 800, 0.2), (20, 1750, 0.3), (30, 2800, 0.7))  # 2 s to start, then 100 per s
    rows += run("one-model", "", (500, 2800, 0.6), (900, 4800, 0.7))  # 3,800 batches to the target
    rows += run("one-model", "", (1, 100, 0.7), seed="1")
    rows += run("alone-outer", "", (80, 3000, 0.65)) + run("power-sgd", "100", (125, 5000, 0.65))
    rows += run("elastic-outer", "100", (50, 4000, 0.65)) + run("downpour", "100", (30, 2000, 0.65))
    assert [(row["seed"], float(row["seconds"])) for row in with_limit(rows)[len(rows) :]] == [("0", 30), ("0", 50)]
    table = {line[0]: line[4:9] for line in two_nodes.lines(rows)}
    assert table["the limit of two nodes"][:3] == ("40", "3800", "2.00")
    assert table["gossip, outer momentum"] == ("50", "4000", "1.60", "0.80", "2.50")
    assert table["Downpour, orthogonalize=True"][3] == ""
    legend = two_nodes.figure(rows).axes[0].get_legend_handles_labels()[1]
    assert legend[1:3] == ["The limit of two nodes", "Gossip with outer momentum: 80% of the limit"]


def test_only_a_run_that_is_clearly_behind_one_node_is_cut_off():
    alone = curve({20: 0.5, 100: 0.65})
    points = curve({20: 0.2, 50: 0.5, 105: 0.6, 115: 0.6})
    assert [is_slower(point, alone) for point in points] == [False, True, False, True]
    assert not any(is_slower(point, []) for point in points)


def test_runs_take_turns_until_each_has_reached_the_target_or_is_cut_off(monkeypatch):
    gain_per_turn = {"alone": 0.15, "elastic": 0.3, "ddp": 0.01, "downpour": 0.01, "no-exchange": 0.6}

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
    monkeypatch.setattr(two_nodes, "RATE_TURNS", 3)
    rows = two_nodes.measure([timed_runs.TimedRun(method, "", 0.1, 0) for method in gain_per_turn], [], 70, None)
    assert [row["seconds"] for row in rows] == [15] * 5 + [30] * 5 + [45] * 3 + [60] * 2 + [70]
    ends = {row["method"]: row["seconds"] for row in rows}
    assert ends == {"alone": 60, "elastic": 30, "ddp": 30, "downpour": 70, "no-exchange": 45}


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
def test_one_model_takes_the_batches_of_two_nodes_in_each_step():
    sizes = torch.zeros(2, dtype=torch.int64).share_memory_()

    def criterion(outputs, labels):
        sizes.add_(torch.tensor([1, len(labels)]))
        if sizes[0] == 4:  # three steps are complete
            time.sleep(LIMIT)
        return outputs.square().mean()

    task = replace(timed_runs.TASK, model=partial(torch.nn.Linear, 4, 4), criterion=criterion)
    data = Labelled(torch.ones(2000, 4), torch.zeros(2000))
    with timed_runs.training(timed_runs.TimedRun("one-model", "", 0.01, 0), data, task) as fit:
        fit.advance(6, LIMIT)
        assert fit.batches == 6
        assert sizes[1] == sizes[0] * 2 * task.batch_size


@pytest.mark.long
@pytest.mark.forks
def test_runs_reach_the_target_and_leave_no_rank(tmp_path, monkeypatch):
    inputs = torch.randn(2000, 4, generator=torch.Generator().manual_seed(0))
    data = (Labelled(inputs, inputs.argmax(1)),) * 2
    task = replace(timed_runs.TASK, model=partial(torch.nn.Linear, 4, 4), data=lambda _: data)
    monkeypatch.setattr(two_nodes, "TASK", task)
    monkeypatch.setattr(two_nodes, "training", partial(timed_runs.training, task=task))
    monkeypatch.setattr(two_nodes, "TURN", 0.5)
    methods = "--methods=elastic,alone,one-model,no-exchange"
    arguments = [methods, "--links=loopback", f"--seconds={LIMIT}", f"--results-dir={tmp_path}"]
    children = set(psutil.Process().children())
    two_nodes.main(arguments)
    rows = read(tmp_path / "time_to_accuracy.csv")
    assert [line[3] for line in two_nodes.lines(rows)] == ["1 of 1"] * 3
    assert set(psutil.Process().children()) <= children
    two_nodes.main(arguments)
    assert read(tmp_path / "time_to_accuracy.csv") == rows
