"""A subclass of `Scheme` that defines only what an earlier release required still trains."""

import pytest
import torch
from helpers.forked_fit import Linear, fit

from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.exchange.interface import Scheme
from lightning_gossip.strategies.base import ReplicaStrategy


class Minimal(Scheme):
    """While `Scheme` was a protocol, a subclass could leave out each method that may return nothing."""

    synchronous = True

    def __init__(self, inner):
        self.inner = inner

    def make_exchange(self, replica, membership):
        return self.inner.make_exchange(replica, membership)

    def as_json(self):
        return {"period": 2}

    def samples(self, world_size):
        return {}


class WithClock(Minimal):
    """The whole protocol, with its first names."""

    by_the_clock = has_rounds_at_rest = False

    def refusal(self, device, backend, world_size):
        return ""

    def warning(self, step, steps, world_size):
        return ""


class WithoutFamily(Minimal):
    """The abstract methods of the first abstract class."""

    def warning(self, step, steps, world_size):
        return ""

    def orthogonalize_timing(self):
        return {"period": 2}


@pytest.mark.forks
@pytest.mark.cases("Minimal")
@pytest.mark.parametrize("scheme", [Minimal, WithClock, WithoutFamily])
def test_a_subclass_trains_like_the_scheme_that_it_wraps(tmp_path, scheme):
    built_in = ElasticGossipStrategy(period=2, start_method="fork")
    own = ReplicaStrategy(scheme(built_in.scheme), built_in.options)
    states = []
    for strategy in (own, built_in):
        torch.manual_seed(0)
        states.append(fit(tmp_path, Linear(), strategy, max_epochs=1)[0]["state"])
    torch.testing.assert_close(*states, rtol=0, atol=0)


def test_a_subclass_without_a_timing_rejects_orthogonalize():
    built_in = ElasticGossipStrategy(orthogonalize=True)
    with pytest.raises(ValueError, match="`orthogonalize` must be False"):
        ReplicaStrategy(Minimal(built_in.scheme), built_in.options)
