"""The check for a module that undoes exchanges costs little, also if a parameter is never moved."""

import pytest
import torch
from torch import nn

from lightning_gossip.replica.checks.overwrites import ReturnCheck


def exchanges(moves_from, undoes):
    """Make exchanges that move one parameter, and from some exchange on a second one; return those looked at."""
    parameters = {name: nn.Parameter(torch.randn(16)) for name in ("first", "late")}
    optimizer, looked_at, number = torch.optim.SGD(parameters.values(), lr=0.1), set(), 0
    check = ReturnCheck(lambda: looked_at.add(number) or parameters)
    while not check.is_over:
        number += 1
        assert number < 100
        before = parameters["late"].detach().clone()
        check.before_exchange()
        parameters["first"].data += 1
        parameters["late"].data += number >= moves_from
        check.after_exchange()
        if undoes:
            parameters["late"].data.copy_(before)
        for p in parameters.values():
            p.grad = torch.randn(16)
        if check.is_due:
            check.before_update()
        optimizer.step()
    return sorted(looked_at)


def test_a_parameter_that_is_never_moved_is_looked_at_rarely():
    assert exchanges(moves_from=1000, undoes=False) == [1, 2, 3, 5, 9, 17, 33, 65]


def test_the_check_ends_when_all_parameters_have_kept_an_exchange():
    assert exchanges(moves_from=4, undoes=False) == [1, 2, 3, 5]


@pytest.mark.parametrize("moves_from", [1, 5, 50])
def test_a_parameter_that_is_moved_late_is_still_found(moves_from):
    with pytest.raises(RuntimeError, match="Parameter 'late' is overwritten"):
        exchanges(moves_from, undoes=True)
