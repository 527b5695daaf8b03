"""Which values make a module count as diverged."""

from math import inf, nan

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_gossip.replica.checks.health import HealthCheck, nonfinite_among


def network():
    module = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    module.teacher = nn.Parameter(torch.ones(2), requires_grad=False)
    module.register_buffer("mask", torch.tensor([0.0, -inf, inf]))
    module.register_buffer("empty", torch.zeros(0))
    module.register_buffer("sparse", torch.eye(2).to_sparse())
    return module


@pytest.mark.parametrize("value", [nan, inf, -inf])
@pytest.mark.parametrize("name", ["0.bias", "1.running_var", "teacher", "mask"])
def test_infinities_are_damage_only_in_trained_and_averaged_tensors(name, value):
    module = network()
    check = HealthCheck(module)
    assert not check.damage()
    module.state_dict()[name][0] = value
    is_intended = name in ("teacher", "mask") and value is not nan
    assert list(check.damage().values()) == ([] if is_intended else [[name]])


def test_values_from_the_start_are_intended_unless_they_are_nan_in_what_is_trained():
    module = network()
    for name in ("mask", "teacher", "0.weight", "1.running_mean"):
        module.state_dict()[name][0] = nan
    module[0].bias.data[0] = -inf
    assert HealthCheck(module).damage() == {"parameters": ["0.weight"], "statistics": ["1.running_mean"]}


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64, torch.complex64, torch.float8_e5m2])
def test_a_sum_that_overflows_is_no_damage(dtype):
    large = torch.full((8,), torch.finfo(dtype).max, dtype=dtype)
    tensors = {"large": large, "nan": torch.tensor([1, nan]).to(dtype), "float32": torch.ones(())}
    assert nonfinite_among(tensors) == ["nan"]


def test_the_check_allocates_only_scalars():
    weight, sizes = torch.full((64, 64), nan).t(), []

    class Allocations(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            result = function(*args, **kwargs or {})
            if result.data_ptr() != weight.data_ptr():
                sizes.append(result.numel())
            return result

    with Allocations():
        assert nonfinite_among({"weight": weight}) == ["weight"]
    assert set(sizes) == {1}
