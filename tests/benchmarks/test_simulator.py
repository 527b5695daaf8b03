"""Trainings with all replicas in one process have the rounds of real ones."""

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ConstantLR

from benchmarks.shared.simulation import Method, Replica, Simulator
from lightning_gossip.compression.select import INT4
from lightning_gossip.rules.outer import OuterStep


def make_replica():
    """Return a replica that starts at zero, and adds its inputs to its two parameters."""
    model = nn.ParameterList(torch.zeros(size, dtype=torch.float64) for size in (100, 200))
    scheduler = ConstantLR(torch.optim.SGD(model.parameters(), lr=1.0), factor=1.0)
    return Replica(model, lambda batch: -torch.cat(list(model)) @ batch[0], [scheduler])


def weights_after(updates, **settings):
    """Return the weights of all nodes, given their updates by step and node."""
    simulator = Simulator(make_replica, Method(nodes=updates.shape[1], **settings))
    assert simulator.train([(update, None) for update in of_nodes] for of_nodes in updates)
    return torch.stack([torch.cat(list(node.model)).detach() for node in simulator.nodes])


def test_pairs_move_the_mean_of_the_replicas_as_diloco_does() -> None:
    updates, settings = torch.randn(6, 4, 300).double(), {"period": 2, "overlap": False, "outer": OuterStep(0.7, 0.9)}
    diloco = weights_after(updates, exchange="rounds", **settings)
    gossip = weights_after(updates, exchange="gossip", peers="exponential", **settings)
    torch.testing.assert_close(diloco, gossip.mean(0).expand(4, -1), rtol=0, atol=1e-12)


def test_changes_are_rounded_twice_as_on_the_wire() -> None:
    updates = 0.1 * torch.randn(1, 4, 300).double()
    rounded = weights_after(updates, exchange="rounds", overlap=False, codec=INT4)[0]
    assert 0 < (rounded - updates[0].mean(0)).abs().max() < 0.05
    for block in rounded.split([100, 128, 72]):
        assert len(block.div(block.abs().max() / 7).round(decimals=3).unique()) <= 15


@pytest.mark.parametrize("exchange", ["rounds", "gossip"])
def test_an_exchange_that_is_delayed_beyond_the_end_is_applied(exchange) -> None:
    updates = torch.randn(5, 2, 300).double()
    expected = updates[:3].sum(0).mean(0) + updates[3:].sum(0)
    torch.testing.assert_close(weights_after(updates, exchange=exchange, period=4, delay=3), expected)
