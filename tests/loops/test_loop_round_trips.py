"""A plain loop waits for few round trips, and for none in a step."""

import pytest
import torch
from helpers.forked_ranks import run_processes
from helpers.round_trips import RoundTrips, longest
from helpers.schemes import SCHEMES

pytestmark = pytest.mark.forks

BOUNDS = {"start": 15, "steps": 0, "evaluation": 10, "checkpoint": 15}


@pytest.mark.cases("local sgd, auto-fixed-2", "elastic, delay-elastic-2")
@pytest.mark.parametrize("ranks", [2, 8])
@pytest.mark.parametrize("min_replicas", [None, 1], ids=["fixed", "elastic"])
@pytest.mark.parametrize("scheme", ["local sgd, auto", "elastic, delay", "asynchronous", "diloco"])
def test_a_loop_takes_few_round_trips(tmp_path, monkeypatch, scheme, min_replicas, ranks):
    trips = RoundTrips(monkeypatch)

    def body(rank):
        torch.manual_seed(rank)
        model = torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(8)))
        optimizer, found = torch.optim.SGD(model.parameters(), 0.1), {"before": trips.take()}
        with SCHEMES[scheme].loop(model, min_replicas=min_replicas) as replicas:
            for step in range(40):
                with replicas.step():
                    model(torch.randn(16)).square().sum().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                if step == 0:  # with `min_replicas`, it publishes the start for processes that join later
                    found["start"] = trips.take()
            found["steps"] = trips.take()
            with replicas.consensus():
                found["evaluation"] = trips.take()
            replicas.save(tmp_path / "saved", optimizer=optimizer)
            found["checkpoint"] = trips.take()
        return found

    found = run_processes(tmp_path, ranks, body)
    for phase, most in BOUNDS.items():
        assert len(longest(found, phase)) <= most * (2 if min_replicas else 1), (phase, longest(found, phase))
