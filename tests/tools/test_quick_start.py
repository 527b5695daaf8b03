"""The README's two-node quick start, from the wheel, on nodes that differ, and with the loss of node 0.

`TEST_OTHER_PYTHON` names node 1's interpreter: another version of Python with pip and the package's dependencies,
including the extras `examples` and `huggingface`. The commands are the README's, except that node 0 listens on a free
port of loopback. A tiny local model has the name of the example's default, so that nothing is downloaded.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import psutil
import pytest
import torch
from helpers.environments import ENVIRONMENT
from helpers.ports import free_port
from helpers.process_list import is_running, kill
from helpers.tiny_language import tiny_model
from helpers.waiting import LIMIT, until

ROOT, OTHER_PYTHON = Path(__file__).parents[2], os.environ.get("TEST_OTHER_PYTHON")
HALFWAY, PATIENCE = 100, 5 * LIMIT

pytestmark = [
    pytest.mark.long,
    pytest.mark.launches,
    pytest.mark.faults,
    pytest.mark.timeout(2 * PATIENCE),
    pytest.mark.skipif(not OTHER_PYTHON, reason="no second Python: set TEST_OTHER_PYTHON to one of another version"),
]


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    source = tmp_path_factory.mktemp("source")
    shutil.copytree(ROOT / "lightning_gossip", source / "lightning_gossip")
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    subprocess.run(
        [sys.executable, "-m", "build", "--wheel", "--no-isolation"], cwd=source, check=True, timeout=PATIENCE
    )
    return next(source.glob("dist/*.whl"))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    from transformers import GPT2Config, GPT2LMHeadModel

    folder = tiny_model(tmp_path_factory.mktemp("model"))
    GPT2LMHeadModel(GPT2Config.from_pretrained(folder, n_positions=128, n_embd=16)).save_pretrained(folder)
    return folder


class Node:
    """A directory with its own installation of the wheel, the training scripts and the model."""

    def __init__(self, folder, python, wheel, model):
        self.folder, site = folder, folder / "site"
        shutil.copytree(ROOT / "examples", folder / "examples")
        shutil.copytree(model, folder / "distilbert/distilgpt2")
        shutil.copy(ROOT / "tests/programs/hugging_face_finetune.py", folder)
        install = [python, "-m", "pip", "install", "--no-deps", "--no-index", "--no-compile", "--target", site, wheel]
        subprocess.run(install, check=True, timeout=PATIENCE)
        shutil.copy(ROOT / "tests/programs/halfway/sitecustomize.py", site)
        self._environment = ENVIRONMENT | {"PATH": f"{site}/bin:{os.defpath}", "PYTHONPATH": str(site)}
        self._environment |= {"HOME": str(folder), "TMPDIR": str(folder)}
        self._environment |= {"HF_HUB_OFFLINE": "1", "CUDA_VISIBLE_DEVICES": ""}
        self._process = None

    def start(self, line, **variables):
        line = line.replace("--nnodes", f"--host 127.0.0.1 --port {free_port()} --nnodes")
        with (self.folder / "output").open("w") as output:
            options = {"cwd": self.folder, "env": self._environment | variables, "stdout": output, "stderr": output}
            self._process = subprocess.Popen(line, shell=True, **options)

    def output(self):
        return (self.folder / "output").read_text(errors="replace")

    def seen(self):
        return json.loads((self.folder / "seen.json").read_text())

    def wait_for(self, condition):
        until(lambda: condition() or self._process.poll() is not None, PATIENCE, look=0.1)
        found = condition()
        assert found, self.output()
        return found

    def wait(self):
        return self._process.wait(PATIENCE)

    def close(self):
        """Send SIGKILL to the launcher and its ranks."""
        if self._process is not None and self._process.poll() is None:
            shell = psutil.Process(self._process.pid)
            kill(processes := [shell, *shell.children(recursive=True)])
            self.wait()
            until(lambda: not any(is_running(process.pid) for process in processes), PATIENCE)


@pytest.fixture
def nodes(tmp_path, wheel, model):
    with (
        closing(Node(tmp_path / "alice", sys.executable, wheel, model)) as first,
        closing(Node(tmp_path / "bob/project", OTHER_PYTHON, wheel, model)) as second,
    ):
        yield first, second


def readme_lines():
    text = (ROOT / "README.md").read_text()
    starts = "lightning-gossip run --nnodes 2", "LIGHTNING_GOSSIP_JOIN=SECRET@HOST:29500 lightning-gossip run"
    return [re.search(rf"^{start} examples/finetune\.py.*", text, re.MULTILINE)[0] for start in starts]


def lose_node_0(first, second, lead, join):
    """Train until halfway, then kill node 0 and delete its disk. Return the step and the path that node 1 prints."""
    first.start(lead.replace(" run ", " run --timeout 20 ", 1))  # for so long, node 1 takes the kill for an outage
    secret, port = first.wait_for(lambda: re.search(r"JOIN=(\w+)@HOST:(\d+) ", first.output())).groups()
    second.start(join.replace("SECRET@HOST:29500", f"{secret}@127.0.0.1:{port}"), PAUSE_AT=str(HALFWAY))
    second.wait_for(lambda: (second.folder / "paused").exists() and (first.folder / "seen.json").exists())
    first.close()
    assert first.seen()["python"] != second.seen()["python"], "TEST_OTHER_PYTHON has the version of this Python"
    for node in (first, second):
        assert Path(node.seen()["package"]).is_relative_to(node.folder)
        assert "set up differently" not in node.output()
    shutil.rmtree(first.folder)
    (second.folder / "go").touch()
    assert second.wait() != 0
    assert not first.folder.exists(), "node 1 has written to the directory of node 0"
    saved = re.search(r"Saved an emergency checkpoint .* at step (\d+)\..*='(.*)'", second.output())
    assert saved, second.output()
    return int(saved[1]), saved[2]


def test_the_example_finishes_on_node_1(nodes):
    (lead, join), survivor = readme_lines(), nodes[1]
    step, path = lose_node_0(*nodes, lead, join)
    survivor.start(f"{lead.replace('--nnodes 2', '--nnodes 1')} --ckpt-path {path}")
    assert survivor.wait() == 0, survivor.output()
    [last] = survivor.folder.glob("logs/**/last.ckpt")
    assert step >= HALFWAY // 2
    assert step + survivor.seen()["steps"] == torch.load(last, weights_only=True)["global_step"]
    before, after = map(float, re.findall(r"\d\.\d{4}", survivor.output())[-2:])
    assert after < before - 0.04  # adapters cannot gain much over frozen random embeddings
    assert list(survivor.folder.glob("logs/**/model/adapter_model.safetensors"))


def test_hugging_faces_trainer_finishes_on_node_1(nodes):
    lead, join = (re.sub("examples/.*", "hugging_face_finetune.py", line) for line in readme_lines())
    survivor, (step, _) = nodes[1], lose_node_0(*nodes, lead, join)
    survivor.start(f"{lead.replace('--nnodes 2', '--nnodes 1')} --resume")
    assert survivor.wait() == 0, survivor.output()
    assert step >= HALFWAY
    assert step + survivor.seen()["steps"] == 200
    history = json.loads((survivor.folder / "out/checkpoint-200/trainer_state.json").read_text())["log_history"]
    losses = {entry["step"]: entry["loss"] for entry in history}
    assert losses[200] < losses[80] < losses[20]
