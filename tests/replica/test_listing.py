"""The list of a replica's parameters follows every change of the module, and is otherwise not made again."""

from collections import UserDict

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune

from lightning_gossip.replica.comparison import shared_parameters
from lightning_gossip.replica.listing import ModuleParameters
from lightning_gossip.replica.trained import Trained

SPARE = nn.Linear(4, 4)


class OnlyTrainable(nn.Sequential):
    def parameters(self, recurse=True):
        return (p for p in super().parameters(recurse) if p.requires_grad)

    def modules(self):
        return iter([self])


def network(kind=nn.Sequential):
    layers = kind(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 4))
    layers[2].requires_grad_(False)
    return layers


CHANGES = {
    "replaced": lambda m: setattr(m[0], "weight", nn.Parameter(m[0].weight.data)),
    "replaced in the table": lambda m: m[0]._parameters.update(weight=nn.Parameter(m[0].weight.data)),
    "removed": lambda m: setattr(m[0], "bias", None),
    "renamed": lambda m: m[0]._parameters.update(shift=m[0]._parameters.pop("bias")),
    "layer inserted": lambda m: m.insert(1, SPARE),
    "layer deleted": lambda m: m.pop(0),
    "layers swapped": lambda m: m._modules.update({"0": m[1], "1": m[0]}),
    "table replaced": lambda m: setattr(m[0], "_parameters", {"weight": m[0].weight}),
    "unfrozen": lambda m: m[2].requires_grad_(True),
    "frozen": lambda m: m[0].bias.requires_grad_(False),
    "tied": lambda m: setattr(m[1].weight, "data", m[0].weight.data),
    "shrunk": lambda m: setattr(m[1].weight, "data", m[1].weight.data[:2]),
    "reshaped": lambda m: setattr(m[1].weight, "data", m[1].weight.data.view(2, 8)),
    "converted": lambda m: m.double(),
    "pruned": lambda m: prune.l1_unstructured(m[0], "weight", 0.5),
    "parametrized": lambda m: parametrizations.weight_norm(m[0]),
    "ignored": lambda m: setattr(m, "_ddp_params_and_buffers_to_ignore", ["0.bias"]),
}


@pytest.mark.parametrize("kind", [nn.Sequential, OnlyTrainable])
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_gives_a_new_listing_and_an_update_does_not(change, kind):
    module = network(kind)
    parameters = ModuleParameters(module)
    first = parameters()
    module(torch.ones(4)).sum().backward()
    torch.optim.SGD(module.parameters(), momentum=0.9).step()
    assert parameters() is first
    CHANGES[change](module)
    second = parameters()
    assert second is not first
    assert [(name, id(p)) for name, p in second.items()] == [(n, id(p)) for n, p in shared_parameters(module).items()]
    assert parameters() is second


class Filtered(nn.Linear):
    hidden = "bias"

    def named_parameters(self, *args, **kwargs):
        return ((name, p) for name, p in super().named_parameters(*args, **kwargs) if name != self.hidden)


def test_unusual_modules_are_walked_each_time():
    module = Filtered(2, 2)
    parameters = ModuleParameters(module)
    assert list(parameters()) == ["weight"]
    module.hidden = "weight"
    assert list(parameters()) == ["bias"]
    sparse = nn.ParameterList([torch.eye(2).to_sparse()])
    wrapped = network()
    wrapped[0]._parameters = UserDict(wrapped[0]._parameters)
    for other in (wrapped, sparse):
        parameters = ModuleParameters(other)
        assert parameters().keys() == parameters().keys() == shared_parameters(other).keys()


def test_a_parameter_that_is_unfrozen_only_for_an_update_is_exchanged():
    module = network()
    parameters, trained = ModuleParameters(module), Trained()
    optimizer = torch.optim.SGD(module[0].parameters())
    assert trained.among(parameters()) is trained.among(parameters())
    trained.before_update(optimizer)
    module[2].requires_grad_(True)
    optimizer.add_param_group({"params": module[2].parameters()})
    trained.before_update(optimizer)
    module[2].requires_grad_(False)
    assert len(trained.among(parameters())) == 6
    assert trained.without_optimizer(parameters()) == {"1.weight", "1.bias"}
