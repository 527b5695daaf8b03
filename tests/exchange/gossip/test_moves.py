"""Mixing enters `moving` once at a time. If it were nested, an optimizer's copies of the weights would move twice."""

import math
from contextlib import contextmanager

import torch
from helpers.threaded_ranks import Script, run_ranks
from torch import nn

from lightning_gossip.exchange.gossip import base
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.moves import Move
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Schedule


class Depths(list):
    depth = 0

    @contextmanager
    def moving(self, moved):
        self.depth += 1
        self.append(self.depth)
        yield Move()
        self.depth -= 1


def test_an_outer_step_with_unequal_weights_and_a_nonfinite_partner_nests_no_moves(monkeypatch):
    monkeypatch.setattr(base, "checked_weights", lambda rule, step, rank, partners: [0.1 * (k + 1) for k in partners])
    schedule = Schedule(Script({}))
    monkeypatch.setattr(Schedule, "choices", lambda *_: torch.tensor([-1, 0, 0]).numpy())

    def body(rank):
        theta = nn.Parameter(torch.full((4,), math.nan if rank.rank == 2 else 1.0))
        exchange = rank.exchange(schedule, ElasticMixing(0.5), {"theta": theta}, outer=OuterStep(0.5), nonfinite="heal")
        depths = Depths()
        exchange.moving = depths.moving
        exchange.begin_step()
        exchange.end_step()
        return depths

    assert run_ranks(3, body)[0] == [1, 1], "the outer step, and then the finite partner"
