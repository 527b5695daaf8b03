"""The planner counts traffic by node, whose ranks share its link."""

import csv
from dataclasses import replace

import numpy as np
import pytest

from lightning_gossip.__main__ import main
from lightning_gossip.tools.plan.event_simulation import Events
from lightning_gossip.tools.plan.predict import AllReduced, Downpour, Gossip, Outer, Workload
from lightning_gossip.tools.plan.simulation import Hardware
from lightning_gossip.tools.plan.speedup import Training, speedups

TWO_OF_FOUR = Workload(parameters=10**6, ranks=8, mbit=10_000, step_ms=100, ranks_per_node=4)


@pytest.mark.parametrize(
    ("scheme", "ranks", "per_node", "models"),
    [
        (AllReduced(), 8, 4, 1.75),
        (Gossip(1), 8, 4, 1),
        (Gossip(1), 24, 8, 1),
        (Gossip(1), 12, 6, 1),
        (Outer("LocalSGD", 1, 8), 8, 4, 1 / 8),
        (Outer("LocalSGD", 1, 8), 24, 8, 4 / 3 / 8),
        (Downpour(5), 8, 4, 0.8),
    ],
)
def test_the_models_that_leave_a_node_in_a_step(scheme, ranks, per_node, models):
    outlook = scheme.outlook(replace(TWO_OF_FOUR, ranks=ranks, ranks_per_node=per_node))
    assert outlook.sent / outlook.rate / TWO_OF_FOUR.size == pytest.approx(models)


def test_gossip_waits_for_the_link_only_in_crossing_rounds_in_which_the_ranks_share_it():
    slow = replace(TWO_OF_FOUR, mbit=10)
    assert Gossip(1).outlook(slow).step == pytest.approx(0.1 + slow.hardware.transfer, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(("sizes", "most"), [((4, 4), 1.05), ((4, 4, 4), 1.05), ((8, 2), 1.2), ((5, 3), 1.2)], ids=str)
def test_asynchronous_nodes_keep_exchanging_and_send_about_one_model_per_step(sizes, most):
    speeds = 1 + 0.2 * np.random.default_rng(0).random(sum(sizes))
    events = Events(1, Hardware(1.0, tuple(speeds), payload=1.0, bandwidth=800.0, latency=0.001), noise=1.0)
    events.nodes = tuple(np.repeat(np.arange(len(sizes)), sizes).tolist())
    events.run(100)
    steps = np.mean([rank.step for rank in events.ranks])
    assert 0.5 < events.crossed / len(sizes) / steps <= most


def test_a_round_takes_as_long_with_several_ranks_on_each_node():
    slow = replace(TWO_OF_FOUR, parameters=10**7, mbit=100)
    one_each = replace(slow, ranks=2, ranks_per_node=1)
    several, one = (speedups(workload, Training([100, 100], 10**5))[1] for workload in (slow, one_each))
    assert several.nodes == 2
    assert several.seconds == pytest.approx(one.seconds, rel=0.01)


@pytest.mark.parametrize("nodes", ["--step-ms 100 100 100", "--step-ms 100 --ranks 12"])
def test_the_speedup_has_a_row_for_each_node(nodes, tmp_path):
    options = f"--parameters 1M --mbit 1000 --steps 10000 --ranks-per-node 4 {nodes}"
    assert main(["plan", *options.split(), "--out", str(tmp_path)]) == 0
    assert [row["machines"] for row in csv.DictReader((tmp_path / "plan.csv").read_text().splitlines())] == [*"123"]


@pytest.mark.parametrize(
    ("ranks", "per_node", "message"), [(6, 4, "two or more"), (4, 4, "two or more"), (4, 0, "got 0")]
)
def test_ranks_must_fill_their_nodes(ranks, per_node, message, capsys):
    with pytest.raises(SystemExit):
        main(["plan", *f"--parameters 1M --mbit 100 --step-ms 9 --ranks {ranks} --ranks-per-node {per_node}".split()])
    assert message in capsys.readouterr().err


def test_the_signs_of_each_rank_cross_the_link():
    slow = replace(TWO_OF_FOUR, parameters=10**8, mbit=4, wire_dtype="auto")
    one_each = replace(slow, ranks=2, ranks_per_node=1)
    several, one = (speedups(workload, Training([100, 100], 10**5))[1] for workload in (slow, one_each))
    assert several.between == pytest.approx(4 * one.between, rel=0.01)
