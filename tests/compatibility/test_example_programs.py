"""The examples accept the command lines of their documentation, and train."""

import json
import os
from argparse import ArgumentParser
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest
import torch
from helpers.forked_ranks import run_program

pytest.importorskip("torchvision")
pytest.importorskip("sklearn")

EXAMPLES = Path(__file__).parents[2] / "examples"

COMMANDS = """
cifar10 --devices 4: ElasticGossipStrategy
cifar10 --devices 3 --strategy downpour --data-shares whole --batch-size 192 --n-push 3 --n-pull 3: DownpourStrategy
fabric_loop --devices 4 --epochs 5:
faults: ElasticGossipStrategy
gpt --devices 4 --strategy diloco --run-id text --resume --epochs 3: DiLoCoStrategy
gpt --devices 4 --strategy elastic-gossip --outer-lr 0.7 --outer-momentum 0.9: ElasticGossipStrategy
gpt --devices 4 --strategy local-sgd --data-dir ~/books --model micro: LocalSGDStrategy
gpt --devices 4 --strategy all-reduce --run-id text: DDPStrategy
iris --devices 4 --strategy elastic-gossip: ElasticGossipStrategy
iris --strategy gossip --variant push --asynchronous --min-replicas 2 --restarts 1 --period 8: GossipStrategy
mnist --devices 4 --strategy elastic-gossip --probability 0.125 --peers uniform: ElasticGossipStrategy
plain_loop --asynchronous --resume:
plain_members --rank 2:
"""
"""Command lines from the examples' own documentation, each with the strategy that it selects."""


class Parsing(Exception):
    """Raised where a program would parse its arguments, with its parser."""


def parser_of(main):
    def parse(parser, *_):
        raise Parsing(parser)

    # some defaults come from variables, such as the `MASTER_PORT` that a training leaves behind
    with (
        mock.patch.object(ArgumentParser, "parse_args", parse),
        mock.patch.dict(os.environ, clear=True),
        pytest.raises(Parsing) as parsing,
    ):
        main()
    return parsing.value.args[0]


@pytest.mark.parametrize("line", COMMANDS.strip().splitlines())
def test_a_command_line_selects_the_same_strategy(example, line: str) -> None:
    command, _, strategy = line.partition(":")
    name, *options = command.split()
    parsed = parser_of(example(name).main).parse_args(options)
    if strategy:
        parsed.period = parsed.period or 1  # `command_line.parse` fills in the default
        from common import command_line

        make_strategy = getattr(import_module(name), "make_strategy", command_line.make_strategy)
        assert type(make_strategy(parsed)).__name__ == strategy.strip()


@pytest.mark.cases("local-sgd-3")
@pytest.mark.forks
@pytest.mark.parametrize(("strategy", "epochs"), [("gossip", 3), ("local-sgd", 3), ("downpour", 8)])
def test_an_example_trains(tmp_path: Path, strategy: str, epochs: int) -> None:
    """Elastic gossip and DiLoCo, and loops without a Trainer, are run by the tests of the examples."""
    options = f"--strategy {strategy} --devices 2 --epochs {epochs} --period 4 --log-dir logs --summary summary.json"
    run_program(tmp_path, EXAMPLES / "iris.py", options.split(), 2)
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["consensus_test_accuracy"] > 0.7
    assert summary["bytes_sent_per_rank"] > 0


@pytest.fixture
def example(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    return import_module


def inputs_in_training(classifier, images, **options):
    seen, network = [], torch.nn.Flatten()
    network.register_forward_pre_hook(lambda _, inputs: seen.extend(inputs))
    module = classifier(network, 0.1, 0.9, 0, **options)
    module.log = lambda *_, **__: None
    module.training_step((images, torch.zeros(len(images), dtype=torch.long)), 0)
    return seen[0]


@pytest.mark.parametrize("name", ["iris", "mnist", "cifar10"])
def test_a_classifier_takes_an_augmentation_and_a_schedule(example, name):
    classifier, images = example(name).Classifier, torch.rand(4, 3, 8, 8)
    assert torch.equal(inputs_in_training(classifier, images), images)
    assert torch.equal(inputs_in_training(classifier, images, augment=torch.neg), -images)
    module = classifier(torch.nn.Linear(2, 2), 0.1, 0.9, 0, schedule=example("cifar10").make_schedule("milestones"))
    assert list(module.configure_optimizers()["lr_scheduler"]["scheduler"].milestones) == [15, 30, 40]


def test_augment_true_crops_and_flips(example):
    cifar10, images = example("cifar10"), torch.rand(4, 3, 8, 8)
    cropped = inputs_in_training(cifar10.Classifier, images, augment=cifar10.models.crop_and_flip)
    assert torch.equal(inputs_in_training(cifar10.Classifier, images, augment=True), cropped)
    assert torch.equal(inputs_in_training(cifar10.Classifier, images, augment=False), images)


def test_the_examples_keep_the_names_that_they_have_defined(example):
    cifar10, iris = example("cifar10"), example("iris")
    assert {"alexnet": cifar10.alexnet, "preact_resnet18": cifar10.models.preact_resnet18} == cifar10.MODELS
    assert cifar10.make_schedule("constant") is None
    assert (iris.TRAIN, iris.VALIDATION) == (100, 25)
