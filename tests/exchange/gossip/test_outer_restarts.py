"""Gossip's outer step after a replica was replaced, salvaged or copied, with values computed by hand."""

from contextlib import closing

import pytest
import torch
from helpers.threaded_ranks import run_ranks
from torch import nn

from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Schedule

LR, MOMENTUM = 0.5, 0.75
both_kinds = pytest.mark.parametrize("kind", ["exchange", "asynchronous"], ids=["synchronous", "asynchronous"])


class Replica:
    """Its inner optimizer adds 1 in each step. The first round, at the start of step 3, leaves a velocity of 2."""

    def __init__(self, rank, kind, start=0.0, **options):
        self.theta = nn.Parameter(torch.tensor([start]))
        arguments = Schedule(period=3), ElasticMixing(0.5), {"theta": self.theta}
        self.exchange = getattr(rank, kind)(*arguments, outer=OuterStep(LR, MOMENTUM), **options)
        self.close = self.exchange.close

    @torch.no_grad()
    def train(self, steps):
        for _ in range(steps):
            self.exchange.begin_step()
            self.theta.add_(1)
            self.exchange.end_step()
        return self.theta.item()


def nesterov(movement, velocity):
    return LR * (movement + MOMENTUM * (MOMENTUM * velocity + movement))


@both_kinds
@pytest.mark.parametrize("call", ["discard", "forget_divergence"])
def test_replaced_parameters_start_a_round_without_momentum(kind, call):
    def body(rank):
        with closing(Replica(rank, kind)) as replica:
            replica.train(3)
            replica.theta.data.fill_(100)
            getattr(replica.exchange, call)()
            return replica.train(3)

    assert run_ranks(1, body) == [100 + nesterov(2, velocity=0) + 1]


@both_kinds
def test_a_salvaged_replica_starts_a_round_with_its_momentum(kind):
    def body(rank):
        with closing(Replica(rank, kind)) as failed, closing(Replica(rank, kind, 100.0)) as resumed:
            failed.train(4)
            resumed.exchange.load_salvaged(failed.exchange.salvage())
            return resumed.train(3)

    assert run_ranks(1, body) == [100 + nesterov(2, velocity=2) + 1]


@both_kinds
def test_a_joiner_continues_the_round_of_its_donor(kind):
    def body(rank):
        with closing(Replica(rank, kind)) as donor, closing(Replica(rank, kind, donor.train(4))) as joiner:
            joiner.exchange.load_state_dict(donor.exchange.state_to_join())
            return joiner.train(2)

    assert run_ranks(1, body) == [nesterov(2, velocity=0) + nesterov(3, velocity=2) + 1]


def test_a_joiner_starts_its_own_round_if_that_of_its_donor_is_in_flight():
    def body(rank):
        donor = Replica(rank, "exchange", delay=1)
        joiner = Replica(rank, "exchange", donor.train(3), delay=1)
        joiner.exchange.load_state_dict(donor.exchange.state_to_join())
        return joiner.train(4)

    assert run_ranks(1, body) == [3 + nesterov(2, velocity=2) + 2]


@pytest.mark.parametrize("wire_dtype", [None, "int4"])
@pytest.mark.parametrize("lr", [1, LR])
@pytest.mark.parametrize("count", [4, 100], ids=["read in place", "gathered"])
def test_parameters_without_an_outer_step_stay_between_those_that_have_one(count, lr, wire_dtype):
    def body(rank):
        parameters = {str(index): nn.Parameter(torch.zeros(3)) for index in range(count)}
        stepped = list(parameters.values())[::3]
        optimizer = torch.optim.SGD(stepped)
        options = {"outer": OuterStep(lr, MOMENTUM), "optimizers": lambda: [optimizer], "wire_dtype": wire_dtype}
        with closing(rank.exchange(Schedule(period=3), ElasticMixing(0.5), parameters, **options)) as exchange:
            for _ in range(3):
                exchange.begin_step()
                for parameter in parameters.values():
                    parameter.data.add_(1)
                exchange.end_step()
            velocities = exchange.state_dict()["outer"]["velocities"]
        return [(p.tolist(), velocities[name].tolist()) for name, p in parameters.items()]

    with_step = [lr * 2 * (1 + MOMENTUM) + 1] * 3, [2] * 3
    without = [3] * 3, [0] * 3
    assert run_ranks(2, body) == [[without if index % 3 else with_step for index in range(count)]] * 2
