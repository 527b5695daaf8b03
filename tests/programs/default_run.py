"""Fit with the default `ElasticGossipStrategy`, a validation and a checkpoint, and print what rank 0 has used.

The last line is JSON: the package's modules that were imported, their lines, and the lines of the called functions.
"""

import ast
import json
import sys
import tempfile
import threading
from pathlib import Path

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy

called = set()


def note_call(frame, event, argument):
    called.add((frame.f_code.co_filename, frame.f_code.co_firstlineno))


def called_lines(file):
    lines = set()
    for node in ast.walk(ast.parse(Path(file).read_text())):
        if isinstance(node, ast.FunctionDef) and (file, (node.decorator_list or [node])[0].lineno) in called:
            lines.update(range(node.lineno, node.end_lineno + 1))
    return len(lines)


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)

    def teardown(self, stage):
        sys.settrace(None)
        if self.global_rank == 0:
            ours = {name: each for name, each in sys.modules.items() if name.startswith("lightning_gossip")}
            files = {name: each.__file__ for name, each in ours.items() if each.__spec__}  # no placeholders
            imported = sum(Path(file).read_text().count("\n") for file in files.values())
            counts = {"imported lines": imported, "called lines": sum(map(called_lines, files.values()))}
            print(json.dumps({"modules": sorted(files), **counts}), flush=True)


if __name__ == "__main__":
    torch.optim.SGD(Model().parameters())  # its imports once, and not in each rank
    sys.settrace(note_call)
    threading.settrace(note_call)
    with tempfile.TemporaryDirectory() as folder:
        strategy, loader = ElasticGossipStrategy(alpha=0.5, start_method="fork"), DataLoader(torch.randn(32, 4), 4)
        options = {"max_epochs": 1, "default_root_dir": folder, "enable_progress_bar": False}
        pl.Trainer(strategy=strategy, accelerator="cpu", devices=2, **options).fit(Model(), loader, loader)
