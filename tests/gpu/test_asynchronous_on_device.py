"""Asynchronous gossip on a device has no race, and its replicas equal the replay of their records."""

import time

import numpy as np
import pytest
import torch
from gpu_fits import states, train
from helpers.asynchronous_replay import replay
from helpers.on_device import device, on_device
from helpers.schemes import OUTER_STEP, strategy_of
from helpers.threaded_ranks import run_ranks
from torch import nn

from lightning_gossip.rules.mixing import ElasticMixing, PullMixing, PushMixing
from lightning_gossip.rules.topologies import Schedule

pytestmark = pytest.mark.device

RULES = {"elastic": ElasticMixing(0.5), "pull": PullMixing(), "push": PushMixing()}
RANKS, STEPS, SIZE = 3, 40, 5000


def initial(rank):
    return np.random.default_rng(rank).normal(size=SIZE)


def update(theta, rank, step):
    return -0.125 * (theta - (rank + step % 3))


def own_pace(me, rule):
    """Train on a stream of this rank's own, for which only the exchange waits."""
    streams = torch.get_device_module(there := device())
    with streams.stream(streams.Stream(there)):
        theta = nn.Parameter(torch.tensor(initial(me.rank), device=there))
        exchange = me.asynchronous(Schedule("uniform", period=2, seed=3), rule, {"theta": theta})
        exchange.records = []
        me.coordinator.barrier("the start")
        for step in range(1, STEPS + 1):
            exchange.begin_step()
            time.sleep(0.004 * (1 + me.rank))
            exchange.shut()
            theta.data.add_(update(theta.data, me.rank, step))
            exchange.end_step()
        exchange.pause()
        me.coordinator.barrier("the end")
        exchange.close()
        return theta.detach().cpu().numpy(), exchange.records


@pytest.mark.cases("elastic", "pull")
@pytest.mark.parametrize("rule", RULES)
def test_replicas_on_a_device_equal_the_replay_of_their_records(rule):
    thetas, records = zip(*on_device(lambda: run_ranks(RANKS, lambda me: own_pace(me, RULES[rule]))), strict=True)
    start = {rank: initial(rank) for rank in range(RANKS)}
    expected = replay(start, dict.fromkeys(start, STEPS), dict(enumerate(records)), update, RULES[rule].weight)
    np.testing.assert_allclose(thetas, list(expected.values()), rtol=0, atol=1e-12)
    assert any(records)


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [{}, {"wire_dtype": "bfloat16"}, {"wire_dtype": "int4"}, OUTER_STEP], ids=["exact", "16", "4", "outer"]
)
def test_an_asynchronous_fit_has_no_race(tmp_path, options):
    first, second = states(on_device(lambda: train(tmp_path, strategy_of("asynchronous", **options), rows=200)))
    assert all(value.isfinite().all() and torch.equal(value, second[key]) for key, value in first.items())
    assert torch.load(tmp_path / "rank_0.pt", "cpu")["nccl"] == 0
