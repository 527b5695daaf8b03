"""The examples' defaults work on any number of nodes and GPUs, and on nodes with different installations."""

import hashlib
import json
import os
import sys
from importlib import import_module
from pathlib import PureWindowsPath

import pytest
import torch
from helpers.fake_images import EXAMPLES
from helpers.forked_ranks import run_program
from helpers.tiny_language import tiny_model

from lightning_gossip import RankTensorBoardLogger

NODE = """
import os, runpy, sys, sysconfig
from pathlib import Path

rank = os.environ["RANK"]
os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", GROUP_RANK=rank, GROUP_WORLD_SIZE=os.environ["WORLD_SIZE"])
os.environ.update(TORCHELASTIC_RUN_ID="nodes", GLOO_SOCKET_IFNAME="lo")
home = Path("node_" + rank).resolve()
(home / "lib").mkdir(parents=True)
(home / "lib" / "module.py").write_text("import this\\n" * 100 * (1 + int(rank)))
os.chdir(home)
get_path = sysconfig.get_path
sysconfig.get_path = lambda name, *a, **k: str(home / "lib") if name == "stdlib" else get_path(name, *a, **k)

del sys.argv[0]
sys.path.insert(0, os.path.dirname(sys.argv[0]))
from common import text_data, token_data

token_data.CACHE = home
text_data.corpus.__defaults__ = (home,)
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs a script as the only rank of a node that has its own working directory, cache and standard library."""


def train_on_nodes(folder, nodes, script, options):
    folder.mkdir(exist_ok=True)
    (folder / "node.py").write_text(NODE)
    arguments = [EXAMPLES / script, *options.split(), "--summary", folder / "summary.json"]
    printed = run_program(folder, folder / "node.py", arguments, nodes)
    return json.loads((folder / "summary.json").read_text()), "\n".join(printed)


@pytest.mark.long
@pytest.mark.forks
@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_finetuning_on_nodes_with_different_standard_libraries(tmp_path, nodes):
    import_module("peft")  # once, instead of in each rank
    options = f"--period auto --wire-dtype auto --model {tiny_model(tmp_path / 'model')} --context 16 --text-bytes 8000"
    summary, _ = train_on_nodes(tmp_path, nodes, "finetune.py", f"{options} --devices 1 --num-nodes {nodes}")
    assert summary["ranks"] == list(range(nodes))
    assert summary["consensus_held_out_loss"] < 5.5, "uniform predictions have a loss of 5.55"
    tokens = [tuple(torch.load(file).tolist()) for file in tmp_path.glob("node_*/tokens-*.pt")]
    assert (len(tokens), len(set(tokens))) == (nodes, 1)


@pytest.mark.long
@pytest.mark.forks
def test_fewer_nodes_resume_from_a_named_checkpoint(tmp_path):
    options = "--strategy local-sgd --period 2 --text-bytes 20000"
    first, _ = train_on_nodes(tmp_path / "first", 3, "gpt.py", options)
    [checkpoint] = (tmp_path / "first").rglob("last.ckpt")
    second, printed = train_on_nodes(tmp_path / "second", 2, "gpt.py", f"{options} --epochs 2 --ckpt-path {checkpoint}")
    assert "epoch 1/2" not in printed
    assert second["updates"] == 2 * first["updates"]
    assert second["consensus_test_loss"] < first["consensus_test_loss"]


@pytest.fixture
def parsed(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    for name in ("LOCAL_RANK", "SLURM_NTASKS", "TORCHELASTIC_RUN_ID", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)

    def parse(options="", gpus=0, **environment):
        for name, value in environment.items():
            monkeypatch.setenv(name, str(value))
        monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
        monkeypatch.setattr(sys, "argv", ["example.py", *options.split()])
        command_line = import_module("common.command_line")
        return command_line.parse(command_line.make_parser(None, batch_size=16))

    return parse


@pytest.mark.parametrize(
    ("nodes", "local", "ranks", "batch"), [(1, 1, 1, 16), (2, 1, 2, 16), (3, 1, 3, 15), (2, 8, 9, 18), (5, 8, 40, 40)]
)
def test_defaults_follow_the_launcher(parsed, nodes, local, ranks, batch):
    args = parsed(gpus=local, TORCHELASTIC_RUN_ID="x", GROUP_WORLD_SIZE=nodes, LOCAL_WORLD_SIZE=local, WORLD_SIZE=ranks)
    assert (args.accelerator, args.devices, args.num_nodes, args.batch_size) == ("cuda", local, nodes, batch)


def test_defaults_follow_slurm(parsed):
    args = parsed(gpus=1, SLURM_NTASKS=3, SLURM_NNODES=3, SLURM_NTASKS_PER_NODE=1)
    assert (args.accelerator, args.devices, args.num_nodes, args.batch_size) == ("cuda", 1, 3, 15)


@pytest.mark.parametrize(
    ("gpus", "options", "expected"),
    [
        (0, "", ("cpu", 4, 16)),
        (1, "", ("cpu", 4, 16)),
        (1, "--accelerator cuda", ("cuda", 1, 16)),
        (3, "--accelerator cuda", ("cuda", 3, 15)),
        (8, "", ("cuda", 4, 16)),
        (0, "--devices 5", ("cpu", 5, 15)),
        (1, "--devices 4", ("cpu", 4, 16)),
        (1, "--accelerator cpu", ("cpu", 4, 16)),
        (1, "--min-replicas 2", ("cpu", 4, 16)),
        (1, "--num-nodes 2", ("cpu", 4, 16)),
        (3, "--batch-size 32", ("cpu", 4, 32)),
    ],
)
def test_defaults_use_the_available_gpus_unless_options_need_more_ranks(parsed, gpus, options, expected):
    args = parsed(options, gpus)
    assert (args.accelerator, args.devices, args.batch_size) == expected


@pytest.mark.parametrize(("ranks", "accelerator"), [(2, "cuda"), (4, "cpu")])
def test_ranks_that_are_already_started_keep_their_number(parsed, ranks, accelerator):
    args = parsed(f"--accelerator {accelerator}", gpus=2, LOCAL_RANK=1, WORLD_SIZE=ranks)
    assert (args.accelerator, args.devices) == (accelerator, ranks)


@pytest.mark.parametrize(
    ("options", "index"), [("--run-id a --resume", 1), ("--run-id a --ckpt-path last", 1), ("--ckpt-path last", 2)]
)
def test_the_newest_checkpoint_is_resumed(parsed, tmp_path, options, index):
    names = ["a/checkpoints/last.ckpt", "a/checkpoints/last-emergency-1-host.ckpt", "version_0/checkpoints/last.ckpt"]
    files = [tmp_path / "iris" / name for name in names]
    for age, file in enumerate(files):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
        os.utime(file, (age, age))
    logger = RankTensorBoardLogger(tmp_path, name="iris")
    assert import_module("common.training").checkpoint_to_resume(parsed(options), logger) == files[index]


def test_the_default_text_has_its_documented_checksum(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    path = import_module("common.text_data").DEFAULT_TEXT
    text = b"".join(import_module("common.text_files").Texts(path).documents(None))
    assert hashlib.sha256(text).hexdigest() in path.with_name("README.md").read_text()


def test_files_have_the_same_order_on_windows(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(EXAMPLES)
    texts = import_module("common.text_files").Texts
    monkeypatch.setattr(texts, "_find", lambda _: map(PureWindowsPath, ["a.txt", "B.txt"]))
    assert [path.name for path in texts(tmp_path).files] == ["B.txt", "a.txt"]
