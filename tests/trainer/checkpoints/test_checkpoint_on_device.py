"""A checkpoint copies nothing on the parameters' device."""

import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit
from helpers.on_device import Accelerator, fill_the_device, on_device, take_peak
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from torch import nn

from lightning_gossip import DiLoCoStrategy

pytestmark = pytest.mark.device

WIDTH = 1024  # hashes and the consensus model need 1.2 MB of scratch at any size


class Wide(Linear):
    def __init__(self):
        super().__init__()
        self.layer = nn.Sequential(nn.Linear(3, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 1)).double()


class Measures(Recorder):
    def on_train_epoch_end(self, trainer, module):
        take_peak()
        before = take_peak()
        trainer.save_checkpoint(self.folder / "last.ckpt")
        torch.save({"added": take_peak() - before}, self.folder / f"rank_{trainer.global_rank}.pt")

    def on_fit_end(self, trainer, module):
        pass


class Merges(Wide):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["merged"] = checkpoint["state_dict"]["layer.2.bias"] + self.layer[2].bias.detach()


@pytest.mark.long
def test_a_hook_can_combine_the_checkpoint_with_tensors_on_the_device(tmp_path):
    def train():
        options = {"accelerator": Accelerator(), "max_epochs": 1, "recorder": Measures(tmp_path)}
        fit(tmp_path, Merges(), DiLoCoStrategy(period=4, start_method="fork"), **options)
        saved = torch.load(tmp_path / "last.ckpt", "cpu")
        return saved["merged"], saved["state_dict"]["layer.2.bias"]

    merged, bias = on_device(train, traced=False)
    assert torch.equal(merged, 2 * bias)


@pytest.mark.long
@pytest.mark.parametrize(("evaluate", "plugins"), [("consensus", [AsyncCheckpointIO]), ("replica", [])])
def test_a_save_adds_no_copy_of_a_parameter_to_the_device(tmp_path, monkeypatch, evaluate, plugins):
    monkeypatch.setattr("lightning_gossip.replica.tensors._BLOCKS", 4)  # scaled down, as the chunks are

    def train():
        fill_the_device()  # else the round in flight may use larger chunks meanwhile
        strategy = DiLoCoStrategy(period=4, delay=3, outer_warmup=0, evaluate=evaluate, start_method="fork")
        options = {"accelerator": Accelerator(), "plugins": [plugin() for plugin in plugins], "max_epochs": 1}
        return fit(tmp_path, Wide(), strategy, recorder=Measures(tmp_path), **options)

    assert max(rank["added"] for rank in on_device(train, piece=2**14, traced=False)) < 0.25 * 8 * WIDTH**2
