"""`reduction="mean"` on one shard, with values computed by hand."""

import pytest
import torch

from lightning_gossip.parameter_server.optimizers import ServerOptimizer
from lightning_gossip.parameter_server.protocol import ProtocolError, Setup
from lightning_gossip.parameter_server.server.shard import Shard

WORKERS = 4


def started(ready=True, reduction="mean", **setup):
    shard = Shard(Setup(WORKERS, 0, 1, ("float64",), (2,), 0, reduction=reduction, **setup))
    shard.initialise(1, [torch.zeros(2, dtype=torch.float64)], ready)
    return shard


def move(shard, worker):
    """Return how far a push of ones moves the shard."""
    [before] = shard.save(shard.training).parameters
    shard.push(worker, shard.training, [torch.ones(2, dtype=torch.float64)])
    return (shard.save(shard.training).parameters[0] - before).tolist()


def test_the_warm_up_counts_fully_and_leaves_the_shares_equal():
    shard = started(ready=False)
    assert [move(shard, 0) for _ in range(10)] == [[1, 1]] * 10
    shard.begin_all(1)
    assert [move(shard, worker) for worker in range(WORKERS)] == [[0.25, 0.25]] * WORKERS


def test_parameters_in_no_optimizer_are_not_divided_twice():
    assert move(started(averaged=(1,)), 0) == [0.25, 0.25]


def test_parameters_in_no_optimizer_are_also_averaged_under_the_sum():
    assert move(started(reduction="sum", averaged=(1,)), 0) == [1, 0.25]


def test_a_server_optimizer_gets_the_weighted_update():
    shard = started(optimizer=ServerOptimizer("torch.optim.SGD", {"lr": 2.0, "momentum": 0.5}), averaged=(1,))
    assert [move(shard, worker) for worker in (0, 1)] == [[0.5, 0.25], [0.75, 0.25]]


def test_survivors_take_over_the_share_of_a_lost_worker_until_its_rank_rejoins():
    shard = started(survives=True)
    shard.drop(2)
    shard.drop(3)
    assert [move(shard, worker) for worker in (0, 1)] == [[0.5, 0.5]] * 2
    shard.welcome(WORKERS + 2)
    assert move(shard, WORKERS + 2) == pytest.approx([1 / 3] * 2)


def test_a_loaded_state_starts_with_equal_shares():
    shard = started()
    assert [move(shard, 0) for _ in range(40)][-1] == [1, 1]
    shard.load(2, shard.save(1), ready=True)
    assert move(shard, 0) == [0.25, 0.25]


def test_a_shard_rejects_an_unknown_reduction():
    described = started().setup.to_json()
    assert Setup.from_json(described).reduction == "mean"
    with pytest.raises(ProtocolError, match="invalid reduction"):
        Setup.from_json(described | {"reduction": "median"})
