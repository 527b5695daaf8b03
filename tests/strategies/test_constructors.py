"""The strategies' constructors, in Python and in LightningCLI."""

import inspect
from dataclasses import fields
from datetime import timedelta
from typing import get_type_hints

import pytest
import yaml
from helpers.extensions import DecayingAlpha, TopK, Torus
from helpers.forked_fit import Linear
from lightning.pytorch.cli import LightningCLI

from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy, GossipStrategy, LocalSGDStrategy
from lightning_gossip.trainer.options import CommonOptions, Options, OptionsWithDDP
from lightning_gossip.trainer.usage_errors import NOT_IN_REPLICAS, OF_DDP

POSITIONAL = {
    ElasticGossipStrategy: ["alpha"],
    GossipStrategy: ["variant"],
    LocalSGDStrategy: ["period"],
    DiLoCoStrategy: ["period"],
    DownpourStrategy: ["n_push", "n_pull"],
}


class AnnotatedRing:
    def choices(self, step: int, world_size: int) -> list[int]:
        return [(rank + 1) % world_size for rank in range(world_size)]


class Subclass(LocalSGDStrategy):
    def __init__(self, label: str = "", **kwargs):
        super().__init__(**kwargs)
        self.label = label


def from_yaml(folder, kind, *more, **init_args):
    strategy = {"class_path": f"{kind.__module__}.{kind.__name__}", "init_args": init_args}
    trainer = {"accelerator": "cpu", "devices": 2, "logger": False, "strategy": strategy}
    (folder / "config.yaml").write_text(yaml.safe_dump({"trainer": trainer}))
    arguments = ["--config", str(folder / "config.yaml"), *more]
    return LightningCLI(Linear, args=arguments, run=False, seed_everything_default=False).trainer.strategy


@pytest.mark.parametrize("kind", POSITIONAL)
def test_only_the_main_arguments_are_positional(kind):
    parameters = inspect.signature(kind).parameters.values()
    assert [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD] == POSITIONAL[kind]
    with pytest.raises(TypeError, match="positional argument"):
        kind(*[1] * (len(POSITIONAL[kind]) + 1))


@pytest.mark.parametrize("kind", POSITIONAL)
def test_a_misspelt_option_is_named_with_the_right_one(kind):
    message = f"{kind.__name__} got an unexpected keyword argument 'min_replica'. Did you mean 'min_replicas'"
    with pytest.raises(TypeError, match=message):
        kind(min_replica=1)


def test_type_checkers_see_every_option():
    common = get_type_hints(CommonOptions)
    del common["ddp"]
    hints = get_type_hints(OptionsWithDDP)
    assert {name: hints[name] for name in common} == common
    assert hints.keys() - common.keys() <= OF_DDP.keys() - set(NOT_IN_REPLICAS)
    assert common.keys() - get_type_hints(Options).keys() == {"replica_size"}


@pytest.mark.cases("DownpourStrategy", "Subclass")
@pytest.mark.slow
@pytest.mark.parametrize("kind", [*POSITIONAL, Subclass])
def test_the_cli_lists_every_option_and_accepts_its_own_list(kind, tmp_path, capsys):
    with pytest.raises(SystemExit, match="0"):
        from_yaml(tmp_path, kind, "--print_config", min_replicas=1, timeout="0:01:30")
    listed = yaml.safe_load(capsys.readouterr().out)["trainer"]["strategy"]["init_args"]
    lacking = {field.name for field in fields(CommonOptions)} - listed.keys()
    assert lacking == ({"ddp", "replica_size"} if kind is DownpourStrategy else {"ddp"})
    expected = kind(min_replicas=1, timeout=timedelta(minutes=1.5))  # not a hang guard
    assert from_yaml(tmp_path, kind, **listed).hyperparameters == expected.hyperparameters


def test_a_subclass_passes_the_arguments_of_ddp_on():
    assert Subclass(replica_size=2, find_unused_parameters=True).options.ddp == {"find_unused_parameters": True}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "argument", "part", "init_args"),
    [
        pytest.param(ElasticGossipStrategy, "peers", Torus, {"period": 2}, id="topology"),
        pytest.param(GossipStrategy, "peers", AnnotatedRing, {}, id="annotated topology"),
        pytest.param(ElasticGossipStrategy, "mixing", DecayingAlpha, {"half_life": 10}, id="mixing rule"),
        pytest.param(LocalSGDStrategy, "wire_dtype", TopK, {"k": 4}, id="codec"),
    ],
)
def test_the_parts_of_the_manual_work_from_yaml(kind, argument, part, init_args, tmp_path):
    spec = {"class_path": f"{part.__module__}.{part.__name__}", "init_args": init_args}
    scheme = from_yaml(tmp_path, kind, **{argument: spec}).scheme
    found = scheme.schedule.peers if argument == "peers" else getattr(scheme, argument)
    assert (type(found), vars(found)) == (part, vars(part(**init_args)))
