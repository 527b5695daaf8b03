"""A node's link is down for 30 seconds in the middle of an exchange, and returns with another rate."""

import time
from datetime import timedelta

import pytest
import torch
from helpers.network_nodes import Machines, training
from helpers.waiting import LIMIT, until

pytestmark = [pytest.mark.forks, pytest.mark.long, pytest.mark.faults]

CUT, OUTAGE = 2, 30
"""The node, and the seconds."""


def train_with_outage(folder, strategy, **options):
    """Return the results of three ranks; node 0 has the store, and Downpour's shard."""

    def is_sending():
        rows = machines.run(CUT, f"ss -Htn not dst {machines.address(CUT)}").splitlines()
        return any(int(row.split()[2]) > 20_000 for row in rows)

    def cut_in_a_payload():
        until(is_sending)
        machines.set_link(CUT, up=False)
        return is_sending() or machines.set_link(CUT, up=True)

    with Machines(3, folder) as machines:
        machines.set_rate(20)
        nodes = machines.nodes(
            training(folder, strategy, nodes=3, size=125_000, timeout=2 * LIMIT, **options), range(3)
        )
        machines.await_training(3)
        until(cut_in_a_payload)
        time.sleep(OUTAGE)
        for mark in folder.glob("training_*"):
            mark.unlink()
        machines.set_rate(10)
        machines.set_link(CUT, up=True)
        machines.await_training(3)
        machines.finish(nodes)
    results = [torch.load(folder / f"result_{rank}.pt") for rank in range(3)]
    assert all(torch.equal(result["weight"], results[0]["weight"]) for result in results)
    return results


def assert_nothing_is_lost(results, strategy):
    assert [result["changes"] for result in results] == [[]] * 3
    added = sum(result["added"] for result in results)
    expected = added if strategy == "downpour, every step" else added / 3
    assert results[0]["weight"].unique().item() == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize("min_replicas", [None, 2])
@pytest.mark.parametrize("strategy", ["elastic", "asynchronous", "local sgd, every step", "downpour, every step"])
def test_no_rank_ends_and_the_mean_is_kept(tmp_path, strategy, min_replicas):
    # not a hang guard
    results = train_with_outage(tmp_path, strategy, min_replicas=min_replicas, lost_after=timedelta(minutes=2))
    assert_nothing_is_lost(results, strategy)


@pytest.mark.parametrize("strategy", ["elastic", "local sgd, every step", "downpour, every step"])
def test_a_rank_that_is_declared_lost_meanwhile_rejoins(tmp_path, strategy):
    # not a hang guard
    results = train_with_outage(tmp_path, strategy, min_replicas=2, lost_after=timedelta(seconds=20))
    assert results[0]["changes"] == ["lost", "joining", "joined"]
