"""How often rounds and validations make the host wait for the device, for a model with the tensors of SmolLM2."""

import time
from collections import Counter

import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit
from helpers.on_device import Accelerator, counts, needs_mock_gpu, on_device
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip.exchange.steps import Steps
from lightning_gossip.replica import tensors
from lightning_gossip.replica.checks import update_sizes
from lightning_gossip.replica.consensus import mean
from lightning_gossip.replica.snapshots import chunks
from lightning_gossip.rules import sync_interval

pytestmark = [pytest.mark.device, needs_mock_gpu]

SCALE = 32
"""Tensors, chunks, messages and buffers are this many times smaller, which keeps the numbers of calls."""

LAYER = [576 * 576] * 2 + [192 * 576] * 2 + [1536 * 576] * 3 + [576] * 2
WHOLE = [49152 * 576, *LAYER * 30, 576]  # 272 tensors, 135 M parameters
TENTH = [4915 * 576, *LAYER * 3, 576]

INT4 = {"wire_dtype": "int4"}
CASES = {
    "local sgd": ("local sgd", {}),
    "auto": ("diloco, auto", INT4),
    "signs": ("local sgd, auto", {"wire_dtype": "auto"}),
    "diloco": ("diloco", INT4),
    "gossip": ("elastic, period", {}),
    "gossip, 4 bits": ("elastic, period", INT4),
    "asynchronous": ("asynchronous", {"period": 2}),
    "downpour": ("downpour", {"n_pull": 2}),
}


class Flat(Linear):
    def __init__(self, sizes):
        super().__init__()
        del self.layer
        self.weights = nn.ParameterList(torch.randn(size // SCALE) for size in sizes)
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        """A step of few calls, which the mock GPU follows slowly."""
        for p in self.weights if batch_idx == 0 else ():
            p.grad = torch.full_like(p, 1 + self.global_rank)
        self.optimizers().step()
        time.sleep(0.5 if getattr(self.trainer.strategy.exchange, "in_flight", False) else 0.02)  # a round needs time

    def validation_step(self, batch, batch_idx):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1e-3, foreach=True)


class Phases(Recorder):
    """Counts the training thread's calls in the validation, and in the steps after the first until a round is over."""

    def setup(self, trainer, module, stage):
        self.totals = {"steps": Counter(), "validation": Counter()}
        for name in ("begin", "end"):
            setattr(Steps, name, self.counting(getattr(Steps, name), "steps"))
        loop = trainer.fit_loop.epoch_loop.val_loop
        loop.run = self.counting(loop.run, "validation")

    def counting(self, function, phase):
        def counted(*args):
            before = counts["training"].copy()
            result = function(*args)
            self.totals[phase] += counts["training"] - before
            return result

        return counted

    def on_train_batch_end(self, trainer, module, *_):
        stats = trainer.strategy.exchange.stats
        if trainer.strategy.step == 1:
            self.totals["steps"].clear()
        elif stats.pulls if hasattr(stats, "pulls") else stats.exchanges:
            self.seen.setdefault("round", dict(self.totals["steps"]))
            trainer.should_stop = True  # the validation follows

    def on_fit_end(self, trainer, module):
        seen = {"round": {}, "validation": dict(self.totals["validation"])} | self.seen
        torch.save(seen, self.folder / f"rank_{trainer.global_rank}.pt")


def check(folder, case, sizes, in_a_round, in_a_validation, ranks=2, timeout=LIMIT):
    name, options = CASES[case]
    data = {"train": DataLoader(torch.zeros(ranks * 500)), "val": DataLoader(torch.zeros(ranks)), "max_epochs": 1}
    more = {"accelerator": Accelerator(), "recorder": Phases(folder), "num_sanity_val_steps": 0, "devices": ranks}

    def to_scale():
        sync_interval.LEAST_PART, sync_interval.code_for = 64, lambda *_: 16
        update_sizes._STEPS = 1  # else only a round that ends late would include this check
        mean.MESSAGE, tensors._WORDS = message // SCALE, tensors._WORDS // SCALE
        return fit(folder, Flat(sizes), strategy_of(name, **options), **data, **more)

    message = mean.MESSAGE
    found = on_device(to_scale, chunks.DEVICE_CHUNK // SCALE, timeout)
    assert any(seen["round"] for seen in found)
    for seen in found:
        assert seen["round"].get("waits", 0) <= in_a_round, seen
        assert not [key for key in seen["round"] if key.startswith("pageable")], seen
        assert seen["validation"]["waits"] <= in_a_validation, seen


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_waits_do_not_grow_with_the_tensors(tmp_path, case):
    check(tmp_path, case, TENTH, 16, 45)


@pytest.mark.long
@pytest.mark.parametrize(
    ("case", "ranks"),
    # the test above has the other schemes with a tenth of the tensors
    [("local sgd", 3), *(pytest.param(case, 2, marks=pytest.mark.soak) for case in ("diloco", "auto", "signs"))],
)
def test_a_round_of_135_million_parameters_waits_40_times_and_a_validation_200(tmp_path, case, ranks):
    check(tmp_path, case, WHOLE, 40, 200, ranks, timeout=4 * LIMIT)
