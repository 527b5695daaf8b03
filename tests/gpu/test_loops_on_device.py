"""A custom loop decides itself when it loads, and on which devices its layers are."""

from functools import partial

import pytest
import torch
from helpers.forked_ranks import run_processes
from helpers.on_device import LIKE_THE_CPU, device, on_device
from torch import nn

from lightning_gossip import DiLoCo, Gossip, LocalSGD

pytestmark = pytest.mark.device

LOOPS = {
    "gossip": Gossip,
    "outer": partial(Gossip, outer_momentum=0.5, delay=2),
    "outer_bfloat16": partial(Gossip, outer_momentum=0.5, wire_dtype="bfloat16"),
    "int4": partial(Gossip, wire_dtype="int4"),
    "local_sgd": LocalSGD,
    "diloco": DiLoCo,
    "gossip_orthogonalize": partial(Gossip, orthogonalize=True),
    "local_sgd_orthogonalize": partial(LocalSGD, orthogonalize=True),
}


class Loop:
    def __init__(self, rank, devices, width=16):
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(width, width, dtype=torch.float64).to(where) for where in devices)
        self.optimizer = torch.optim.SGD(self.layers.parameters(), 0.01, momentum=0.5)
        self.rank = rank
        self.width = width

    def train(self, replicas, steps):
        for step in steps:
            values = torch.arange(4 * self.width, dtype=torch.float64).add(64 * step + self.rank).sin().view(4, -1)
            with replicas.step():
                self.optimizer.zero_grad()
                for layer in self.layers:
                    values = layer(values.to(layer.weight))
                (values - self.rank).square().mean().backward()
                self.optimizer.step()
        return self.weights()

    def weights(self):
        return [p.detach().to("cpu", copy=True) for p in self.layers.parameters()]


@pytest.mark.cases("gossip_orthogonalize")
@pytest.mark.parametrize("kind", LOOPS)
def test_a_running_loop_goes_back_to_its_checkpoint(tmp_path, kind):
    def train(rank):
        loop = Loop(rank, [device()] * 2)
        with LOOPS[kind](loop.layers, period=4) as replicas:
            loop.train(replicas, range(9))
            replicas.save(tmp_path / "saved", optimizer=loop.optimizer)
            first = loop.train(replicas, range(9, 20))
            replicas.load(tmp_path / "saved", optimizer=loop.optimizer)
            return first, loop.train(replicas, range(9, 20))

    for first, again in on_device(lambda: run_processes(tmp_path, 2, train)):
        torch.testing.assert_close(again, first, **LIKE_THE_CPU)


@pytest.mark.cases("outer-1-16", "gossip-0-16", "int4-0-64")
@pytest.mark.parametrize("width", [16, 64])  # the consensus model rounds only large tensors
@pytest.mark.parametrize("on_host", [0, 1])
@pytest.mark.parametrize("kind", LOOPS)
def test_a_layer_on_the_host_trains_as_on_the_device(tmp_path, kind, on_host, width):
    def trained(rank, devices):
        loop = Loop(rank, devices, width)
        with LOOPS[kind](loop.layers, period=4) as replicas:
            loop.train(replicas, range(14))
            with replicas.consensus():
                consensus = loop.weights()
            return consensus, loop.train(replicas, range(14, 20))

    def train(rank):
        devices = ["cpu" if index == on_host else device() for index in range(2)]
        return trained(rank, devices), trained(rank, [device()] * 2)

    for split, whole in on_device(lambda: run_processes(tmp_path, 2, train)):
        torch.testing.assert_close(split, whole, rtol=0, atol=1e-5)


@pytest.mark.cases("int4-1")
@pytest.mark.parametrize("on_host", [0, 1])
@pytest.mark.parametrize("kind", LOOPS)
def test_a_layer_on_the_host_may_have_another_dtype(tmp_path, kind, on_host):
    def trained(rank, devices):
        loop = Loop(rank, devices)
        loop.layers[on_host].float()
        with LOOPS[kind](loop.layers, period=4) as replicas:
            loop.train(replicas, range(9))
        return loop.weights()

    def train(rank):
        devices = ["cpu" if index == on_host else device() for index in range(2)]
        return trained(rank, devices), trained(rank, [device()] * 2)

    for split, whole in on_device(lambda: run_processes(tmp_path, 2, train)):
        torch.testing.assert_close(split, whole, rtol=0, atol=1e-5)
