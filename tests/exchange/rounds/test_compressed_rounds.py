"""Rounds of parameters in bfloat16, whose changes in a round are smaller than the distance of two such numbers."""

from functools import partial

import pytest
import torch
from helpers.forked_ranks import run_processes
from torch import nn

from lightning_gossip import DiLoCo, LocalSGD

pytestmark = pytest.mark.forks

STEPS, LR, SIZE = 450, 2e-6, 2048


class Copies(torch.optim.Optimizer):
    """Steps of a fixed size against the gradient, on float32 copies."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            self.update(p, self.state[p], -LR * p.grad.float().sign())

    def update(self, p, state, change):
        p.copy_(state.setdefault("copy", p.to(torch.float32, copy=True)).add_(change))


class Kahan(Copies):
    def update(self, p, state, change):
        remainder, before = state.setdefault("remainder", torch.zeros(p.shape)).add_(change), p.clone()
        p.add_(remainder.to(p.dtype))
        remainder -= p.float() - before.float()


def removed(kind, optimizer, dtype, rank):
    """Return the share of a quadratic loss that the training removes; the ranks' gradients have their own noise."""
    generator = torch.Generator().manual_seed(0)
    start = (0.02 * torch.randn(SIZE, generator=generator)).bfloat16().float()
    target = start + 6e-4 * torch.randn(SIZE, generator=generator)
    model = nn.ParameterList([start.to(dtype, copy=True)])
    inner = optimizer(list(model))
    generator.manual_seed(1 + rank)
    with kind(model) as replicas:
        for _ in range(STEPS):
            with replicas.step():
                model[0].grad = (model[0].detach() - target + 6e-4 * torch.randn(SIZE, generator=generator)).to(dtype)
                inner.step()
    return 1 - float((model[0].detach() - target).square().sum() / (start - target).square().sum())


@pytest.mark.cases("DiLoCo-Copies")
@pytest.mark.parametrize("optimizer", [Copies, Kahan])
@pytest.mark.parametrize("kind", [LocalSGD, partial(LocalSGD, wire_dtype="int4", delay=3), DiLoCo])
def test_rounds_lose_no_progress_to_bfloat16(tmp_path, kind, optimizer):
    train = partial(removed, partial(kind, period=15), optimizer)
    for wide, narrow in run_processes(tmp_path, 2, lambda r: [train(torch.float32, r), train(torch.bfloat16, r)]):
        assert wide > 0.8
        assert narrow > wide - 0.02
