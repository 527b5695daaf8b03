"""The benchmark of the defaults simulates what real ranks compute with default arguments, and resumes."""

import copy
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
from helpers.waiting import LIMIT
from torch import nn
from torch.distributed import HashStore

from benchmarks import RESULTS
from benchmarks.defaults import __main__ as benchmark
from benchmarks.defaults import simulated
from benchmarks.from_scratch.simulation import Case, Simulation
from benchmarks.from_scratch.tasks import TASKS, Labelled, Task
from benchmarks.shared.rows import read
from lightning_gossip import DiLoCo, Gossip, LocalSGD


def points(data_dir):
    inputs = torch.randn(100, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    return (Labelled(inputs, inputs.argmax(dim=1)),) * 2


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
def test_the_simulation_equals_real_ranks_with_default_arguments(loop, strategy):
    method = simulated.method_of(strategy, benchmark.settings_of(strategy), seed=0)
    simulation, store, ranks = Simulation(TINY, Case(task="tiny"), method=method), HashStore(), simulated.RANKS

    def train(rank):
        module = copy.deepcopy(simulation.simulator.nodes[rank].model)
        optimizer = torch.optim.SGD(module.parameters())
        with loop(module, store=store, rank=rank, world_size=ranks, min_replicas=ranks) as run:
            for step, samples in enumerate(simulation.batches[:, rank], 1):
                optimizer.param_groups[0]["lr"] = TINY.lr * simulation.lr_factor(step)
                with run.step():
                    optimizer.zero_grad()
                    TINY.loss(module, *simulation.train_set.part(samples)).backward()
                    optimizer.step()
        return module.state_dict()

    with ThreadPoolExecutor(ranks) as pool:
        real = list(pool.map(train, range(ranks), timeout=2 * LIMIT))
    simulation.run()
    torch.testing.assert_close([node.model.state_dict() for node in simulation.simulator.nodes], real)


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
    stored = {(row["strategy"], row["settings"]) for row in read(RESULTS / "defaults.csv")}
    assert stored == {(name, benchmark.Run("digits", name, 0).key()["settings"]) for name in benchmark.STRATEGIES}
