"""The benchmark of the defaults simulates what real ranks compute with default arguments, and resumes."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from helpers.simulated_ranks import assert_equals_real_ranks, points
from torch import nn

from benchmarks import RESULTS
from benchmarks.defaults import __main__ as benchmark
from benchmarks.defaults import simulated
from benchmarks.from_scratch.simulation import Case, Simulation
from benchmarks.from_scratch.tasks import TASKS, Task
from benchmarks.shared.rows import find, read
from lightning_gossip import DiLoCo, Gossip, LocalSGD

TINY = Task(
    model=lambda: nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4)).double(),
    data=points,
    optimizer=torch.optim.SGD,
    lr=0.5,
    batch_size=8,
    batches=140,
)


@pytest.mark.parametrize(
    ("loop", "strategy"),
    [
        pytest.param(Gossip, "elastic-gossip", id="elastic gossip"),
        pytest.param(partial(Gossip, variant="pull"), "elastic-gossip", id="gossip"),
        pytest.param(LocalSGD, "local-sgd", id="local sgd"),
        pytest.param(DiLoCo, "diloco", id="diloco"),
    ],
)
@pytest.mark.parametrize("task", [TINY, replace(TINY, optimizer=torch.optim.AdamW, lr=0.01)], ids=["SGD", "AdamW"])
def test_the_simulation_equals_real_ranks_with_default_arguments(loop, strategy, task):
    settings = benchmark.settings_of(strategy) | benchmark.factor_of(strategy, 4)
    simulation = Simulation(task, Case(task="tiny"), method=simulated.method_of(strategy, settings, seed=0))
    assert_equals_real_ranks(simulation, task, loop, partial(task.optimizer, lr=task.lr))


def test_only_a_strategy_with_a_changed_default_is_measured_again(tmp_path, monkeypatch):
    monkeypatch.setitem(TASKS, "resnet", TINY)
    arguments = ["--tasks", "resnet", "--seeds", "0", "--results-dir", str(tmp_path)]
    benchmark.main(arguments)
    monkeypatch.setitem(benchmark.STRATEGIES, "local-sgd", partial(benchmark.LocalSGDStrategy, period=3))
    benchmark.main(arguments)
    measured = [row["strategy"] for row in read(tmp_path / "defaults.csv")]
    assert measured == ["ddp", "elastic-gossip", "local-sgd", "diloco", "downpour", "local-sgd"]


def test_the_stored_rows_have_the_current_defaults():
    """The manual's table would be out of date. Delete the rows of the strategy, and run the benchmark again."""
    stored = read(RESULTS / "defaults.csv")
    current = [run.key() for run in benchmark.planned(list(benchmark.TASKS), benchmark.SEEDS)]
    assert [key for key in current if len(find(stored, key)) != 1] == []
    assert {row["settings"] for row in stored} == {key["settings"] for key in current}
