"""Whole programs with FSDP2: that of the guide, and LoRA on a sharded model of transformers."""

import os
import re
import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from helpers.environments import LEAN
from helpers.forked_ranks import run_processes
from helpers.ports import free_port
from helpers.waiting import LIMIT
from lightning.pytorch import LightningModule, Trainer
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCoStrategy

pytestmark = pytest.mark.processes


@pytest.mark.soak
def test_the_program_of_the_guide_runs_on_two_nodes(tmp_path):
    page = (Path(__file__).parents[2] / "docs" / "howto" / "gpus.md").read_text()
    [program] = [block for block in re.findall(r"```python no-run\n(.*?)```", page, re.S) if "fully_shard" in block]
    (tmp_path / "train.py").write_text(program)
    options = f"--nnodes 2 --nproc-per-node 2 --master-addr 127.0.0.1 --master-port {free_port()}"

    def node(rank):
        command = [sys.executable, "-m", "torch.distributed.run", *options.split(), f"--node-rank={rank}", "train.py"]
        return subprocess.run(
            command, cwd=tmp_path, env=LEAN, capture_output=True, text=True, timeout=4 * LIMIT, check=False
        )

    with ThreadPoolExecutor() as pool:
        for done in pool.map(node, range(2)):
            assert done.returncode == 0, done.stderr[-3000:]
    [path] = tmp_path.rglob("*.ckpt")
    module = runpy.run_path(str(tmp_path / "train.py"))["Large"].load_from_checkpoint(path)
    assert module.training_step(torch.randn(2000, 64)) < 0.9


class Adapted(LightningModule):
    def __init__(self):
        from peft import LoraConfig, get_peft_model
        from transformers import LlamaConfig, LlamaForCausalLM

        super().__init__()
        torch.manual_seed(0)
        sizes = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
        model = LlamaForCausalLM(LlamaConfig(vocab_size=11, tie_word_embeddings=True, **sizes))
        self.network = get_peft_model(model, LoraConfig(r=3, target_modules="all-linear"))

    def configure_model(self):
        if self.device_mesh is not None and not hasattr(self.network, "reshard"):
            for part in (*self.network.get_base_model().model.layers, self.network):
                fully_shard(part, mesh=self.device_mesh["member"])

    def training_step(self, batch):
        return self.network(input_ids=batch, labels=batch).loss

    def test_step(self, batch):
        self.log("loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], 0.02)


TOKENS = (torch.arange(48)[:, None] + torch.arange(8)) % 11


def fit_test_and_save(rank, folder):
    os.environ["LOCAL_RANK"] = str(rank)
    module, data = Adapted(), DataLoader(TOKENS, 2)
    strategy = DiLoCoStrategy(period=4, replica_size=2)
    trainer = Trainer(accelerator="cpu", devices=4, strategy=strategy, max_epochs=1, default_root_dir=folder)
    trainer.fit(module, data)
    trainer.fit_loop.max_epochs = 2
    trainer.fit(module, data)
    [tested] = trainer.test(module, data)
    trainer.save_checkpoint(folder / "end.ckpt")
    [loaded] = trainer.test(Adapted(), data, ckpt_path=folder / "end.ckpt")
    return [tested["loss"], loaded["loss"]]


@pytest.mark.soak
def test_lora_on_a_sharded_base_in_several_calls_of_a_trainer(tmp_path):
    before = Adapted().training_step(TOKENS).item()
    losses = run_processes(tmp_path, 4, lambda rank: fit_test_and_save(rank, tmp_path), timeout=LIMIT)
    after = Adapted.load_from_checkpoint(tmp_path / "end.ckpt").training_step(TOKENS).item()
    assert losses == [pytest.approx([after, after], rel=1e-5)] * 4
    assert after < before - 0.05
