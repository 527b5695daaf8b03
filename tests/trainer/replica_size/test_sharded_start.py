"""Shards that start without values are initialized as the whole layers would be, and nothing else is touched."""

import copy

import pytest
import torch
from helpers.forked_fit import fit, regression
from lightning.pytorch import Trainer
from sharded_network import Network, Steps
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy
from torch.multiprocessing import ProcessRaisedException
from torch.utils.data import DataLoader

from lightning_gossip import LocalSGDStrategy

pytestmark = pytest.mark.forks


def strategy():
    return LocalSGDStrategy(period=2, replica_size=2, start_method="fork")


def train(folder, module):
    """Return the first rank's whole state at the start and after each step."""
    options = {"devices": 4, "max_steps": 2, "train": DataLoader(regression(), 4), "limit_val_batches": 0}
    return fit(folder, module, strategy(), recorder=Steps(folder), **options)[0]["steps"]


class Adapted(nn.Linear):
    """A pretrained layer with a new parameter, whose `reset_parameters` resets both."""

    def reset_parameters(self):
        super().reset_parameters()
        if hasattr(self, "scale"):
            nn.init.constant_(self.scale, 2.0)


class WithNewLayer(Network):
    def layers(self):
        first = Adapted(3, 6)
        first.scale = nn.Parameter(torch.empty(5, device="meta"))
        return nn.Sequential(first, nn.Linear(6, 4, device="meta"), nn.Linear(4, 1))

    def configure_model(self):
        torch.manual_seed(1)  # on all ranks, as after `seed_everything`
        super().configure_model()


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*copying from a non-meta parameter")
def test_layers_on_the_meta_device_start_like_whole_layers_beside_pretrained_ones(tmp_path):
    module = WithNewLayer()
    expected = {name: value.clone() for name, value in module.state_dict().items()}
    torch.manual_seed(1)
    new = nn.Linear(6, 4, dtype=torch.float64)
    expected |= {"layer.1.weight": new.weight, "layer.1.bias": new.bias, "layer.0.scale": torch.full([5], 2.0).double()}
    start, *_, end = train(tmp_path, module)
    torch.testing.assert_close(start, expected, rtol=0, atol=0)
    assert not torch.equal(end["layer.1.weight"], start["layer.1.weight"])


class LoadsLate(Network):
    def configure_model(self):
        if not hasattr(self.layer, "reshard"):
            self.layer[2].bias.data.fill_(3.0)
        torch.manual_seed(1)
        super().configure_model()


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:`trainer.init_module` cannot fully")
def test_an_empty_module_is_initialized_except_for_what_was_loaded(tmp_path):
    with Trainer(accelerator="cpu", devices=4, strategy=strategy(), logger=False).init_module(empty_init=True):
        module = LoadsLate()
    module = copy.deepcopy(module)  # as torch's TransformerEncoder makes its layers
    module.layer[4].load_state_dict(loaded := nn.Linear(4, 1).double().state_dict())
    torch.manual_seed(1)
    first, second = (nn.Linear(*size, dtype=torch.float64) for size in ((3, 5), (5, 4)))
    expected = {"0.weight": first.weight, "0.bias": first.bias, "2.weight": second.weight}
    expected |= {"2.bias": torch.full([4], 3.0).double(), "4.weight": loaded["weight"], "4.bias": loaded["bias"]}
    start = train(tmp_path, module)[0]
    torch.testing.assert_close(start, {f"layer.{name}": value for name, value in expected.items()}, rtol=0, atol=0)


class Tied(Network):
    """Has tied weights, buffers, and attention, whose reset is private."""

    def configure_model(self):
        torch.manual_seed(self.global_rank)
        with torch.device("meta"):
            parts = nn.Embedding(6, 4, padding_idx=0), nn.MultiheadAttention(4, 2), nn.BatchNorm1d(4), nn.Linear(4, 6)
            self.layer.append(nn.Identity())[-1].parts = nn.ModuleList(parts).double()
        parts[3].weight = parts[0].weight
        super().configure_model()


@pytest.mark.long
def test_tied_weights_buffers_and_attention_are_initialized(tmp_path):
    start = {name.removeprefix("layer.5.parts."): value for name, value in train(tmp_path, Tied())[0].items()}
    assert torch.equal(start["0.weight"], start["3.weight"])
    assert (start["0.weight"] == 0).all(dim=1).tolist() == [True] + [False] * 5
    assert 0.2 < start["1.in_proj_weight"].std() < 0.5
    assert start["2.running_var"].tolist() == [1.0] * 4


class WithoutReset(Network):
    def configure_model(self):
        self.layer.gain = nn.Parameter(torch.empty(4, device="meta", dtype=torch.float64))
        super().configure_model()


@pytest.mark.filterwarnings("error:.*have no values")
def test_a_parameter_that_nothing_initializes_is_named(tmp_path):
    with pytest.raises(ProcessRaisedException, match=r"have no values: layer\.gain\. "):
        train(tmp_path, WithoutReset())


@pytest.mark.long
def test_cpu_offload_changes_nothing_on_the_cpu_and_is_refused_elsewhere(tmp_path, monkeypatch):
    offloaded = {"offload_policy": CPUOffloadPolicy(pin_memory=False)}
    torch.testing.assert_close(train(tmp_path, Network(**offloaded)), train(tmp_path, Network()), rtol=0, atol=0)

    class OnGpu(Network):
        def configure_model(self):
            super().configure_model()
            self.trainer.strategy.parallel_devices = [torch.device("cuda", index) for index in range(4)]

    with pytest.raises(ProcessRaisedException, match="`CPUOffloadPolicy` is not supported"):
        train(tmp_path, OnGpu(**offloaded))
