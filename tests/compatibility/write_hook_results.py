"""Store a mid-epoch checkpoint with a hook: ``python tests/compatibility/write_hook_results.py NAME``.

Put the package that is to write ``stored/hook_results_<NAME>.zip`` first on ``PYTHONPATH``, and ``tests`` after it.
"""

import os
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import lightning.pytorch as pl
import numpy as np
import torch
from helpers.forked_fit import Linear, fit, recorded
from helpers.schemes import strategy_of

STORED = Path(__file__).resolve().parent / "stored"


class Anneals(Linear):
    def on_train_epoch_start(self):
        self.weight, self.cosine = self.current_epoch + self.global_rank / 2, np.cos(np.float32(self.current_epoch))
        self.stage = f"stage {self.current_epoch}"
        self.layer.bias.requires_grad_(False)

    def on_train_batch_start(self, batch, batch_idx):
        recorded(self).setdefault("seen", []).append((self.weight, self.cosine, self.layer.bias.requires_grad))


class Accuracy(pl.Callback):
    def __init__(self):
        self.on_train_epoch_start()

    def on_train_epoch_start(self, *_):
        self.correct, self.seen = torch.zeros(()), 0

    def on_train_batch_start(self, trainer, pl_module, *_):
        self.correct += 4
        self.seen += 4
        recorded(pl_module)["accuracy"] = float(self.correct / self.seen)


def train(folder, *callbacks, **flags):
    pl.seed_everything(0, verbose=False)
    added = [Accuracy(), *callbacks]
    return fit(folder, Anneals(), strategy_of("elastic"), callbacks=added, max_epochs=2, limit_val_batches=0, **flags)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        os.chdir(temporary)
        train(Path(), pl.callbacks.ModelCheckpoint("kept", "{step}", every_n_train_steps=8), enable_checkpointing=True)
        shutil.make_archive(str(STORED / f"hook_results_{sys.argv[1]}"), "zip", "kept")
