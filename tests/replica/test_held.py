"""A process that rejoins gets no frozen tensor that it has already, and quantized layers can rejoin."""

import os
import signal

import pytest
import torch
from helpers.forked_fit import fit
from helpers.forked_ranks import fork
from helpers.waiting import TIMEOUT
from lightning.pytorch import LightningModule
from torch import nn
from torch.distributed import TCPStore
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

from lightning_gossip import LocalSGD, LocalSGDStrategy
from lightning_gossip.membership.state_transfer import StateTransfer

pytestmark = [pytest.mark.forks, pytest.mark.faults]

WIDTH = 128
QUANTIZED = [False, pytest.param(True, marks=pytest.mark.long)]


def layers(quantized):
    """Return two frozen layers and a trained one."""
    torch.manual_seed(0)
    if quantized:
        linear = pytest.importorskip("bitsandbytes").nn.Linear4bit
        frozen = [linear(WIDTH, WIDTH, quant_type="nf4").to("cpu") for _ in range(2)]
    else:
        frozen = [nn.Linear(WIDTH, WIDTH) for _ in range(2)]
    return nn.Sequential(nn.Linear(2, WIDTH), *(layer.requires_grad_(False) for layer in frozen))


def spoil(model):
    """Change the last layer, as if this process had loaded another one."""
    weight = model[2].weight
    weight.data.zero_()
    if hasattr(weight, "quant_state"):
        weight.quant_state.offset += 1


def output(model):
    with torch.autocast("cpu", torch.bfloat16):
        return model(torch.ones(1, 2)).float()


@pytest.fixture
def sent(monkeypatch, tmp_path):
    """Return a function that counts the weights of frozen layers in the state that a donor has sent."""
    serve = StateTransfer.serve

    def counting(self, joining, step, state):
        tensors = [value for value in tree_leaves(state) if isinstance(value, torch.Tensor)]
        (tmp_path / "sent").write_text(str(sum(tensor.numel() >= WIDTH**2 // 2 for tensor in tensors)))
        serve(self, joining, step, state)

    monkeypatch.setattr(StateTransfer, "serve", counting)
    return lambda: int((tmp_path / "sent").read_text())


@pytest.mark.parametrize("quantized", QUANTIZED)
def test_a_loop_gets_only_the_frozen_layer_that_differs(tmp_path, sent, quantized):
    model = layers(quantized)
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def become(rank):
        torch.set_num_threads(1)
        dies = rank == 1 and not (first := os.fork())
        if rank == 1 and not dies:
            os.waitpid(first, 0)
            spoil(model)
        optimizer = torch.optim.SGD(model[0].parameters(), 0.01)
        place = {"store": TCPStore("127.0.0.1", store.port), "rank": rank, "world_size": 2, "min_replicas": 1}
        with LocalSGD(model, period=2, **place) as replicas:
            while True:
                with replicas.step():
                    optimizer.zero_grad()
                    output(model).square().mean().backward()
                    optimizer.step()
                if dies and replicas.steps == 3:
                    os.kill(os.getpid(), signal.SIGKILL)
                if replicas.steps % 10 == 0 and any(replicas.gather(replicas.given is not None)):
                    break
            frozen = model[1:](torch.ones(1, WIDTH))
            replicas.adopt_consensus()
        torch.save((frozen, output(model)), tmp_path / f"rank_{rank}.pt")

    assert fork(become, 2) == [0, 0]
    assert sent() == 1
    torch.testing.assert_close(*(torch.load(tmp_path / f"rank_{rank}.pt") for rank in range(2)), rtol=0, atol=0)


class Rejoined(LightningModule):
    def __init__(self, quantized):
        super().__init__()
        self.layers = layers(quantized)

    def setup(self, stage):
        if self.trainer.strategy.coordinator.incarnation:
            spoil(self.layers)

    def training_step(self, batch, batch_idx):
        if self.trainer.strategy.coordinator.incarnation:
            self.trainer.should_stop = True
        elif self.global_rank == 1 and self.global_step == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        return output(self.layers).square().mean()

    def validation_step(self, batch, batch_idx):
        output(self.layers)

    def configure_optimizers(self):
        return torch.optim.SGD(self.layers[0].parameters(), 0.01)


@pytest.mark.parametrize("quantized", QUANTIZED)
@pytest.mark.long
def test_a_fit_gets_only_the_frozen_layer_that_differs(tmp_path, sent, quantized):
    options = {"min_replicas": 1, "restarts": 1, "start_method": "fork", "timeout": TIMEOUT}
    data = {"train": DataLoader(range(40)), "val": DataLoader(range(2)), "num_sanity_val_steps": 1}
    one, other = fit(
        tmp_path, Rejoined(quantized), LocalSGDStrategy(period=2, **options), devices=2, max_epochs=500, **data
    )
    assert sent() == 1
    torch.testing.assert_close(one["state"], other["state"], rtol=0, atol=0)
