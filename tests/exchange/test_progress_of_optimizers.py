"""On a gradient that is mostly noise, replicas with torch's optimizers move as far as DDP, and decay as much."""

from functools import partial

import pytest
from helpers.scaled_optimizers import relative_to_ddp
from torch import optim

pytestmark = pytest.mark.slow

NAMES = "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adafactor", "Muon", "SGD"
OPTIMIZERS = {name: (getattr(optim, name), 1e-3) for name in NAMES} | {
    "Adadelta": (optim.Adadelta, 0.1),
    "Adam with eps=1": (partial(optim.Adam, eps=1.0), 1e-3),
    "Adam with eps=100": (partial(optim.Adam, eps=100.0), 0.1),
}


@pytest.mark.cases("AdamW", "Adam with eps=1", "Adadelta")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_progress_and_the_weight_decay_are_those_of_ddp(name):
    assert relative_to_ddp(*OPTIMIZERS[name]) == pytest.approx([1, 1], abs=0.1)


@pytest.mark.long
def test_without_the_factor_four_replicas_make_half_the_progress():
    assert relative_to_ddp(optim.AdamW, 1e-3, adaptive_lr_scale=1) == pytest.approx([0.5, 1], abs=0.05)
