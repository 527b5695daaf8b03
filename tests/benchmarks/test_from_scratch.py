"""The simulation of training from scratch: against real ranks, and against values computed by hand."""

import math
from dataclasses import asdict, replace
from functools import partial
from itertools import product

import pytest
import torch
from helpers.simulated_ranks import assert_equals_real_ranks, points
from torch import nn

from benchmarks.from_scratch import outer_momentum, report
from benchmarks.from_scratch.__main__ import main
from benchmarks.from_scratch.plan import DROP_IN, LARGE, SMALL, planned, recommended
from benchmarks.from_scratch.simulation import METHODS, Case, Simulation
from benchmarks.from_scratch.tasks import TASKS, Task
from benchmarks.shared.rows import read
from lightning_gossip import DiLoCo, Gossip, LocalSGD


def model():
    return nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 4)).double()


TINY = Task(model=model, data=points, optimizer=torch.optim.SGD, lr=0.5, batch_size=8, batches=70)


@pytest.mark.parametrize("gain", [0, 3])
@pytest.mark.parametrize(
    ("loop", "settings"),
    [
        (partial(LocalSGD, period=16, wire_dtype="int4"), {}),
        (partial(DiLoCo, outer_lr=0.7, outer_momentum=0.9), {"method": "diloco", "period": 15, "interval": 15}),
        (partial(Gossip, period=8), {"method": "gossip", "period": 8}),
        (Gossip, {"method": "gossip", "period": 1}),
    ],
    ids=["local sgd", "diloco", "gossip", "gossip at every step"],
)
def test_simulated_nodes_equal_real_ranks(loop, settings, gain):
    simulation = Simulation(TINY, Case(task="tiny", nodes=2, gain=gain, **settings))
    loop = partial(loop, overlap=True, orthogonalize=gain or False)
    assert_equals_real_ranks(simulation, TINY, loop, partial(torch.optim.SGD, lr=TINY.lr))


def test_the_simulated_server_loses_no_update():
    """One worker trains as a single node does. Two with constant updates reach their sum, or about their mean."""
    alone = Simulation(TINY, Case(task="tiny", method="ddp", nodes=1)).run()["loss"]
    assert Simulation(TINY, Case(task="tiny", method="downpour", nodes=1, period=4)).run()["loss"] == pytest.approx(
        alone
    )
    constant = replace(TINY, model=lambda: nn.Linear(4, 4).double(), criterion=lambda output, _: -output.mean(0).sum())
    for method, factor, tolerance in (("downpour-sum", 2, 1e-12), ("downpour", 1, 0.1)):
        simulation = Simulation(constant, Case(task="tiny", method=method, nodes=2, period=4))
        bias = simulation.simulator.nodes[1].model.bias
        before = bias.detach().clone()
        simulation.run()
        expected = factor * sum(TINY.lr * simulation.lr_factor(step) for step in range(1, 36))
        assert (bias - before).tolist() == pytest.approx([expected] * 4, rel=tolerance)


def test_recommended_lines_are_compared_with_ddp_of_the_same_seed():
    def row(case, loss):
        return {name: str(value) for name, value in (asdict(case) | {"loss": loss}).items()}

    first, second = (recommended(Case(task="embeddings", seed=seed)) for seed in (0, 1))
    rows = [*map(row, first + second, (1, 1.1, 1.2, 2, 2.6, 2.4), strict=True), row(replace(first[0], lr=2.0), 0.5)]
    assert [case.lr for case in first] == [1, 4, 4]
    assert list(report.drop_in_lines("embeddings", rows))[1][2:] == (
        "2",
        "1.5 (1 to 2)",
        "+20.0% (+10.0% to +30.0%)",
        "+20.0% (+20.0% to +20.0%)",
    )


def test_ddp_is_one_node_with_the_batches_of_all():
    ddp = Simulation(TINY, Case(task="tiny", method="ddp", nodes=2)).run()
    alone = Simulation(replace(TINY, batch_size=16, batches=35), Case(task="tiny", method="ddp", nodes=1)).run()
    assert ddp["loss"] == alone["loss"]
    assert (ddp["megabytes"], alone["megabytes"]) == (35 * 148 * 8 / 1e6, 0)


def test_runs_learn_and_are_not_repeated(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(TASKS, "tiny", TINY)
    arguments = ["--tasks=tiny", f"--out={tmp_path / 'rows.csv'}", "--case=nodes=2,method=muon"]
    main(arguments)
    main([*arguments, "--case=nodes=2,signs=7,period=2,gain=2.5"])
    rows = read(tmp_path / "rows.csv")
    assert [row["method"] for row in rows] == ["muon", "local-sgd"]
    untrained = Simulation(TINY, Case(task="tiny")).consensus_loss()
    assert max(float(row["loss"]) for row in rows) < 0.75 * untrained
    assert "2 x local-sgd period=2 signs=7 gain=2.5" in capsys.readouterr().out


def test_the_table_compares_with_tuned_baselines():
    def row(loss, steps=100, megabytes=1, **settings):
        values = asdict(Case(task="tiny", **settings)) | {"loss": loss, "steps": steps, "megabytes": megabytes}
        return {name: str(value) for name, value in values.items()}

    rows = [row(loss, megabytes=60, method="ddp", lr=lr) for lr, loss in [(4, math.nan), (1, 3), (2, 2.5)]]
    rows += [row(1, 400, method="ddp", nodes=1), row(3, 100, method="ddp", nodes=1, work=0.25), row(2, gain=3)]
    assert list(report.lines(rows))[-1] == (
        "4 x local-sgd gain=3",
        "1.0 (1.0)",
        "1",
        "2.000",
        "-20.0%",
        "60",
        "2.00",
        "–",
    )


@pytest.mark.parametrize("gain", [False, 2])
@pytest.mark.parametrize("optimizer", [partial(torch.optim.SGD, momentum=0.9), torch.optim.Adam], ids=["sgd", "adam"])
def test_the_simulated_recipe_equals_real_ranks(monkeypatch, optimizer, gain):
    monkeypatch.setitem(TASKS, "tiny", replace(TINY, optimizer=optimizer, lr=0.05, batches=4 * 44))
    run = outer_momentum.Run("tiny", "classes", 4, "outer-gain2" if gain else "outer", seed=0)
    if optimizer is torch.optim.Adam:
        own = partial(torch.optim.Adam, lr=0.025, betas=(0.0, 0.999))
    else:
        own = partial(torch.optim.SGD, lr=0.1)
    loop = partial(Gossip, period=8, delay=3, outer_momentum=0.8, orthogonalize=gain)
    assert_equals_real_ranks(outer_momentum.simulation_of(run, None), TINY, loop, own)


def test_nodes_with_their_own_classes_draw_only_these():
    labels = torch.arange(40) % 4
    batches = outer_momentum.batches_by_class(labels, torch.Size([5, 2, 8]))
    assert [labels[batches[:, node]].unique().tolist() for node in range(2)] == [[0, 1], [2, 3]]


def test_the_plan_has_every_method_on_every_task_and_size():
    found = {(case.task, case.method, case.nodes) for case in planned()}
    methods = [method for method in METHODS if not method.startswith("downpour")]
    assert found >= set(product(SMALL + LARGE, methods, (2, 4, 8)))
    assert found >= set(product(DROP_IN, ("ddp", "gossip", "downpour"), (2, 4, 8)))
    assert sum(p.numel() for p in TASKS["gpt-3m"].model().parameters()) > 3e6
