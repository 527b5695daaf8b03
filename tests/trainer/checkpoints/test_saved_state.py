"""Copies of a module's state for a checkpoint."""

import torch
from torch import nn

from lightning_gossip.checkpointing.trees import copied


def test_tied_weights_are_copied_once() -> None:
    network = nn.Sequential(nn.Embedding(5, 3), nn.Linear(3, 5, bias=False))
    weight = network[1].weight = network[0].weight
    first, second = copied(network.state_dict(), {weight.data_ptr()}).values()
    assert torch.equal(first, weight)
    assert first.data_ptr() == second.data_ptr() != weight.data_ptr()
