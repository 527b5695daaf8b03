"""The outer step alone: equal to torch's SGD with Nesterov momentum, bit for bit; and the values that it rejects."""

import pytest
import torch
from torch import nn

from lightning_gossip.rules.outer import OuterStep


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize(("lr", "momentum"), [(0.7, 0.9), (1.0, 0.0), (0.4, 0.0), (1.0, 0.99)])
def test_the_step_is_torchs_nesterov_bit_for_bit(lr: float, momentum: float, dtype: torch.dtype) -> None:
    generator = torch.Generator().manual_seed(0)
    theirs = nn.Parameter(torch.randn(1003, generator=generator).to(dtype))
    ours, velocity = theirs.detach().clone(), torch.zeros(1003, dtype=dtype) if momentum else None
    optimizer = torch.optim.SGD([theirs], lr=lr, momentum=momentum, nesterov=momentum > 0)
    for _ in range(20):
        theirs.grad = torch.randn(1003, generator=generator).to(dtype)
        replica = ours.clone()
        OuterStep(lr, momentum).descend([replica], [ours], [velocity] if momentum else [], [theirs.grad.clone()])
        optimizer.step()
        assert torch.equal(ours, theirs.detach())
        assert torch.equal(replica, ours), "it moves like the global parameters"


def test_a_single_replica_makes_the_same_step_as_diloco() -> None:
    """Without mixing, the rule gives the same result as DiLoCo with a single replica."""
    generator = torch.Generator().manual_seed(0)
    outer = OuterStep(0.7, 0.9)
    ours, theirs, replica, velocity, other = (torch.zeros(7, dtype=torch.float64) for _ in range(5))
    for _ in range(10):
        movement = torch.randn(7, generator=generator, dtype=torch.float64)
        outer.propose([ours + movement], [ours], [velocity])
        outer.descend([replica], [theirs], [other], [-movement])
        torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-12)


def test_momentum_and_learning_rate_change_linearly_during_the_warm_up() -> None:
    outer = OuterStep(0.5, 0.8, 100)
    assert outer.at(25) == OuterStep(0.875, 0.2)
    assert outer.at(100) == outer.at(1000) == outer
    assert OuterStep(0.5, 0.8).at(0) == OuterStep(0.5, 0.8)


@pytest.mark.parametrize(
    ("lr", "momentum", "message"),
    [
        (0, 0.9, r"`outer_lr` must be a number in \(0, inf\), got 0"),
        (float("nan"), 0.9, r"`outer_lr` must be a number in \(0, inf\), got nan"),
        ("1", 0.9, r"`outer_lr` must be a number in \(0, inf\), got '1'"),
        (1, 1, r"`outer_momentum` must be a number in \[0, 1\), got 1"),
        (1, -0.1, r"`outer_momentum` must be a number in \[0, 1\), got -0.1"),
    ],
)
def test_arguments_out_of_range_are_refused(lr: float, momentum: float, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        OuterStep(lr, momentum)


def test_only_learning_rate_one_without_momentum_is_plain() -> None:
    assert OuterStep().is_plain
    assert not OuterStep(0.9, 0).is_plain
    assert not OuterStep(1, 0.5).is_plain
