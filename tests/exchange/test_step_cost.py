"""A step without an exchange makes no call for each tensor, and a profiler's trace names the phases of a round."""

import sys

import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit
from helpers.schemes import strategy_of
from torch import nn

from lightning_gossip.exchange.steps import Steps

pytestmark = pytest.mark.forks

RARELY = {
    "local sgd": {"period": 100},
    "local sgd, auto": {},
    "diloco": {"period": 100},
    "outer step": {"period": 100, "wire_dtype": "int4"},
    "downpour": {"n_push": 100, "n_pull": 100},
}


def module_with(layers):
    module = Linear()
    module.more = nn.ModuleList(nn.Linear(1, 1, dtype=torch.float64) for _ in range(layers))
    module.more[::2].requires_grad_(False)
    return module


class CountsCalls(Recorder):
    """Counts the calls of functions, also of built-in ones, in the package's part of each step."""

    def setup(self, trainer, module, stage):
        self.seen["calls"] = []
        for name in ("begin", "_before_update", "end"):
            setattr(Steps, name, self.counting(getattr(Steps, name)))

    def counting(self, function):
        def counted(*args):
            sys.setprofile(self.count)
            function(*args)
            sys.setprofile(None)

        return counted

    def count(self, frame, event, argument):
        self.seen["calls"][-1] += event in ("call", "c_call")

    def on_train_batch_start(self, *_):
        self.seen["calls"].append(0)


@pytest.mark.cases("diloco")
@pytest.mark.parametrize("name", RARELY)
def test_the_calls_in_a_step_without_an_exchange_do_not_grow_with_the_model(tmp_path, name):
    def calls(layers):
        strategy = strategy_of(name, **RARELY[name])
        ranks = fit(tmp_path, module_with(layers), strategy, recorder=CountsCalls(tmp_path), max_epochs=2)
        return min(count for rank in ranks for count in rank["calls"])

    assert 0 < calls(200) < calls(2) + 50  # 400 tensors more


class Profiles(Recorder):
    def on_train_start(self, trainer, module):
        self.profile = torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU])
        self.profile.start()

    def on_train_batch_end(self, trainer, *_):
        if hasattr(trainer.strategy.exchange.stats, "pulls"):
            trainer.strategy.exchange.discard()  # waits for the server

    def on_train_end(self, trainer, module):
        self.profile.stop()
        names = {event.name for event in self.profile.events()}
        self.seen["phases"] = {name.partition("::")[2] for name in names if name.startswith("lightning_gossip::")}


@pytest.mark.cases("outer step")
@pytest.mark.parametrize(
    ("name", "phases"),
    [
        pytest.param("outer step", {"outer_step", "snapshot", "post", "wait", "mix"}, id="outer step"),
        pytest.param("local sgd", {"snapshot", "post", "wait", "mix"}, id="local sgd"),
        pytest.param("downpour, outer step", {"outer_step", "snapshot", "wait", "mix"}, id="downpour"),
    ],
)
def test_a_trace_names_the_phases_of_an_exchange(tmp_path, name, phases):
    for rank in fit(tmp_path, Linear(), strategy_of(name), recorder=Profiles(tmp_path), max_epochs=1):
        assert rank["phases"] == phases
