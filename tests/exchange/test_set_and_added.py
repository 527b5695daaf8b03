"""Parameters that no optimizer owns, and parameters that are added in a training, under schemes with an outer step.

They are compared with the replays of the outer steps, in which they get one of their own.
"""

import io
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from helpers.outer_reference import AllReduced, Gossip
from helpers.outer_replay import OUTER_STEPS, InnerOptimizer
from helpers.threaded_ranks import Rank, run_ranks
from torch import nn

from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.replica import trained
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.all_reduce import AllReduce

RANKS, STEPS, PERIOD, EVERY = 3, 90, 4, 20
ADDED = (30, 58)  # the steps at which the ranks add a layer, and replace it


def gradient(theta: np.ndarray, rank: int, step: int) -> np.ndarray:
    return theta - rank + np.random.default_rng([rank, step]).normal(size=theta.shape)


def start_of(rank: int, step: int) -> np.ndarray:
    """Return the value with which a rank initializes the layer that it adds at ``step``."""
    return np.random.default_rng([rank, step]).normal(size=5)


class Networks(nn.Module):
    """A network, its copy, which is renewed every few steps, and a layer that each rank adds."""

    def __init__(self) -> None:
        super().__init__()
        self.network = nn.Parameter(torch.zeros(5, dtype=torch.float64))
        self.target = nn.Parameter(torch.zeros(5, dtype=torch.float64))
        self.optimizer = torch.optim.SGD([self.network], lr=0.1)

    def train_step(self, exchange: Any, rank: int) -> None:
        step = exchange.step + 1
        if step in ADDED:
            self.added = nn.Parameter(torch.tensor(start_of(rank, step)))
            del self.optimizer.param_groups[1:]
            self.optimizer.add_param_group({"params": [self.added]})
        exchange.begin_step()
        for group in self.optimizer.param_groups:
            for p in group["params"]:
                p.grad = torch.tensor(gradient(p.detach().numpy(), rank, step))
        exchange.trained.before_update(self.optimizer)
        self.optimizer.step()
        exchange.end_step()
        if step % EVERY == 0:
            with torch.no_grad():
                self.target.copy_(self.network)

    def values(self) -> dict[str, np.ndarray]:
        return {name: p.detach().numpy().copy() for name, p in self.named_parameters()}


Make = Callable[[Rank, Networks], Any]


def rounds(outer: OuterStep, **kwargs: Any) -> Make:
    def make(rank: Rank, module: Networks) -> Rounds:
        reducer = AllReduce(rank.links, rank.coordinator)
        return Rounds(rank.rank, rank.world_size, PERIOD, outer, reducer, lambda: module._parameters, **kwargs)

    return make


def gossip(outer: OuterStep, delay: int = 0) -> Make:
    def make(rank: Rank, module: Networks) -> Any:
        parameters = module._parameters  # with those that are added later
        return rank.exchange(schedule(), ElasticMixing(0.3), parameters, outer=outer, delay=delay)

    return make


def schedule() -> Schedule:
    return Schedule("uniform", probability=0.7, period=PERIOD, seed=3)


def train(make: Make, resumed_at: int = 0) -> list[Any]:
    def body(rank: Rank) -> dict[str, np.ndarray]:
        module = Networks()
        exchange = make(rank, module)
        rank.clock = lambda: exchange.step
        for step in range(STEPS):
            if resumed_at and step == resumed_at:
                torch.save(exchange.state_dict(), file := io.BytesIO())
                file.seek(0)
                exchange.load_state_dict(torch.load(file, weights_only=True))
            module.train_step(exchange, rank.rank)
        exchange.close()
        return module.values()

    return run_ranks(RANKS, body)


def replay(make: Callable[[str, list[np.ndarray]], Any], as_rows: bool) -> list[dict[str, np.ndarray]]:
    """Train with one outer rule for each parameter, made by ``make(name, initial)`` with the replicas' values."""
    theta = {name: [np.zeros(5) for _ in range(RANKS)] for name in ("network", "target")}
    rules = {name: make(name, theta[name]) for name in theta}
    inner = {name: [InnerOptimizer("sgd") for _ in range(RANKS)] for name in ("network", "added")}

    def call(method: str, t: int) -> None:
        for name, rule in rules.items():
            if as_rows:
                values = np.stack(theta[name])
                getattr(rule, method)(t, values)
                theta[name] = list(values)
            else:
                models = [{name: value} for value in theta[name]]
                getattr(rule, method)(t, models)
                theta[name] = [model[name] for model in models]

    for t in range(1, STEPS + 1):
        if t in ADDED:
            theta["added"] = [start_of(rank, t) for rank in range(RANKS)]
            rules["added"] = make("added", theta["added"])
        call("begin", t)
        for name in theta.keys() & inner.keys():
            theta[name] = [x + inner[name][i](x, gradient(x, i, t)) for i, x in enumerate(theta[name])]
        call("end", t)
        if t % EVERY == 0:
            theta["target"] = [value.copy() for value in theta["network"]]
    return [{name: theta[name][rank] for name in theta} for rank in range(RANKS)]


def assert_equal(actual: list[dict[str, np.ndarray]], expected: list[dict[str, np.ndarray]]) -> None:
    for one, other in zip(actual, expected, strict=True):
        assert one.keys() == other.keys()
        for name, value in other.items():
            np.testing.assert_allclose(one[name], value, rtol=0, atol=1e-12, err_msg=name)


def rule_of(name: str, outer: OuterStep) -> dict[str, float]:
    return {"lr": 1.0, "momentum": 0.0} if name == "target" else {"lr": outer.lr, "momentum": outer.momentum}


@pytest.mark.slow
@pytest.mark.cases("LocalSGD-0")
@pytest.mark.parametrize("delay", [0, 2])
@pytest.mark.parametrize("scheme", OUTER_STEPS)
def test_rounds_take_the_mean_of_copies_and_start_added_layers_from_a_common_value(scheme: str, delay: int) -> None:
    outer = OUTER_STEPS[scheme]

    def make(name: str, initial: list[np.ndarray]) -> AllReduced:
        common = {name: np.mean(initial, axis=0)}
        timing = {"period": PERIOD, "delay": delay, "parts": {name: 0}, "fragments": 1}
        return AllReduced(common, RANKS, **timing, **rule_of(name, outer))

    expected = replay(make, as_rows=False)
    assert_equal(train(rounds(outer, delay=delay)), expected)
    assert_equal(train(rounds(outer, delay=delay), resumed_at=ADDED[0]), expected)


@pytest.mark.parametrize("delay", [0, 2])
def test_elastic_gossip_makes_no_outer_step_with_copies(delay: int) -> None:
    outer, drawn = OUTER_STEPS["DiLoCo"], schedule()
    choices = {t: drawn.choices(t, RANKS).copy() for t in range(1, STEPS + 1) if drawn.is_round(t)}

    def make(name: str, initial: list[np.ndarray]) -> Gossip:
        return Gossip(initial, choices, alpha=0.3, delay=delay, **rule_of(name, outer))

    assert_equal(train(gossip(outer, delay)), replay(make, as_rows=True))


def test_an_update_in_another_thread_is_not_disturbed_by_a_parameter_that_is_added(monkeypatch: Any) -> None:
    """torch calls the hook for every optimizer of the process, also while this replica's own thread adds a layer."""
    module, watching = Networks(), trained.Trained()
    watching.among(module._parameters)

    def adding(parameter: nn.Parameter) -> nn.Parameter:
        module.added = nn.Parameter(torch.zeros(1))
        return parameter

    monkeypatch.setattr(trained, "whole", adding)
    watching.before_update(module.optimizer)
    assert watching.owned == {"network"}
