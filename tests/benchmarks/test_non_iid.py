"""The simulation of the non-IID benchmark against real ranks."""

import pytest
import torch

from benchmarks.non_iid.simulation import simulate
from benchmarks.non_iid.training import SETUPS, Case, Labelled, train


@pytest.mark.forks
@pytest.mark.long
@pytest.mark.parametrize("setup", SETUPS)
def test_the_simulation_equals_real_ranks(setup):
    inputs = torch.randn(4000, 200)
    data = Labelled(inputs, inputs[:, :10].argmax(1))
    case = Case(setup=setup, split="0.1", seed=0, ranks=4, steps=39)
    # a difference in the last bit can change how a value is quantized
    tolerance = 0.5 if "int" in setup else 0.03
    assert simulate(case, data, data) == pytest.approx(train(case, data, data), abs=tolerance)
