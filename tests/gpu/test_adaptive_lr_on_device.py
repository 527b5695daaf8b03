"""`adaptive_lr_scale` with a capturable Adam, whose learning rate and step count stay on the device."""

import pytest
import torch
from helpers.on_device import REAL, device, on_device
from torch import nn
from torch.distributed import HashStore

from lightning_gossip import LocalSGD

pytestmark = pytest.mark.device


def train(lr, scale, captures=False, **options):
    """Return the weights after four steps, before each of which the script halves its rate in place."""
    torch.manual_seed(0)
    module = nn.Linear(4, 3).to(device())
    rate = torch.tensor(lr, device=device())
    optimizer = torch.optim.AdamW(module.parameters(), rate, weight_decay=2**-6 / lr, capturable=True, **options)
    module(torch.randn(8, 4).to(device())).square().sum().backward()
    update = optimizer.step
    with pytest.warns(UserWarning, match="single rank"):
        replicas = LocalSGD(module, store=HashStore(), rank=0, world_size=1, min_replicas=1, adaptive_lr_scale=scale)
    with replicas:
        for step in range(4):
            rate.mul_(0.5)
            with replicas.step():
                if captures and step == 2:
                    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
                        optimizer.step()
                    update = graph.replay
                update()
            assert optimizer.param_groups[0]["lr"] is rate
    assert rate.item() == lr / 16
    return module.weight.detach().cpu()


real = pytest.mark.skipif(not REAL, reason="the mock GPU has neither fused kernels nor graphs")


@pytest.mark.parametrize(
    "options",
    [
        {"foreach": False},
        pytest.param({"foreach": True}, marks=real),
        pytest.param({"fused": True}, marks=real),
        pytest.param({"fused": True, "captures": True}, marks=real),
    ],
    ids=str,
)
def test_a_capturable_adam_makes_the_steps_of_twice_its_rate(options):
    scaled, by_hand = on_device(lambda: (train(2**-5, 2, **options), train(2**-4, 1, **options)))
    assert torch.equal(scaled, by_hand)
