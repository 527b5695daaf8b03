"""The examples and the README's program take the GPUs if there are enough, and else the CPU."""

import re
import sys
from importlib import import_module
from unittest import mock

import pytest
import torch
from helpers.doc_pages import FENCE, PAGES, ROOT


@pytest.fixture
def machine(monkeypatch):
    """Return a function that sets the number of GPUs which torch reports."""
    monkeypatch.syspath_prepend(ROOT / "examples")
    for name in ("LOCAL_RANK", "SLURM_LOCALID", "TORCHELASTIC_RUN_ID"):
        monkeypatch.delenv(name, raising=False)

    def with_gpus(gpus, mps=False):
        monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
        monkeypatch.setattr(torch.backends.mps, "is_available", lambda: mps)

    return with_gpus


def parsed(options):
    command_line = import_module("common.command_line")
    with mock.patch.object(sys, "argv", ["example.py", *options.split()]):
        return command_line.parse(command_line.make_parser(None))


@pytest.mark.parametrize(
    ("gpus", "mps", "options", "accelerator", "why"),
    [
        (4, False, "--devices 4", "cuda", ""),
        (8, False, "--devices 4 --strategy all-reduce", "cuda", ""),
        (1, False, "--strategy local", "cuda", ""),
        (2, False, "--devices 4", "cpu", "4 ranks need a GPU each, and this node has 2. Start 2 to use them"),
        (0, True, "--devices 1", "cpu", "replicas do not run on MPS"),
        (0, False, "", "cpu", "this node has no CUDA GPU"),
        (4, False, "--accelerator cpu", "cpu", ""),
        (0, False, "--accelerator cuda", "cuda", ""),
    ],
)
def test_the_examples_take_gpus_if_each_rank_gets_one(machine, capsys, gpus, mps, options, accelerator, why):
    machine(gpus, mps)
    assert parsed(options).accelerator == accelerator
    assert capsys.readouterr().err == (why and f"Training on the CPU: {why}.\n")


def test_only_the_first_rank_of_a_machine_says_that_it_takes_the_cpu(machine, monkeypatch, capsys):
    machine(1)
    monkeypatch.setenv("LOCAL_RANK", "1")
    assert (parsed("").accelerator, capsys.readouterr().err) == ("cpu", "")


@pytest.mark.parametrize("gpus", [0, 4])
def test_machines_that_choose_for_themselves_have_a_common_backend(machine, gpus):
    machine(gpus)
    assert parsed("--num-nodes 2").strategy_object.process_group_backend == "gloo"
    assert parsed("--num-nodes 2 --accelerator cuda").process_group_backend is None
    assert parsed("").process_group_backend is None


@pytest.mark.parametrize(("gpus", "expected"), [(4, "cuda:2"), (3, "cpu")])
def test_a_rank_of_a_plain_loop_takes_its_own_gpu(machine, monkeypatch, gpus, expected):
    machine(gpus)
    monkeypatch.setattr(torch.cuda, "set_device", (current := []).append)
    assert import_module("common.devices").choose_device("auto", 2, 4) == torch.device(expected)
    assert current == [2] * (expected != "cpu")


@pytest.mark.parametrize(("gpus", "accelerator"), [(0, "cpu"), (1, "cuda"), (4, "cuda")])
def test_the_first_program_takes_any_gpu(machine, gpus, accelerator):
    machine(gpus)
    [program] = (
        found["body"] for found in FENCE.finditer((ROOT / "README.md").read_text()) if ".fit(" in found["body"]
    )
    trainer = mock.Mock()
    with mock.patch.multiple("lightning", Trainer=trainer, seed_everything=mock.Mock()):
        exec(program, {"__name__": "__main__"})
    assert trainer.call_args.kwargs["accelerator"] == accelerator


@pytest.mark.parametrize("page", PAGES)
def test_the_code_of_the_guides_leaves_the_gpus_to_lightning(page):
    blocks = [found["body"] for found in FENCE.finditer((ROOT / page).read_text())]
    assert [block for block in blocks if re.search(r"accelerator\W+cpu", block)] == []
