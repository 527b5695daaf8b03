"""Store runs with further update rules: ``python tests/compatibility/write_update_rules.py NAME``.

Their numbers are rounded, unlike those of ``write_examples.py``. For each case, ``stored/update_rules_<NAME>.zip`` gets
the checkpoint of the first epoch, and in ``ranks.pt`` what each rank held then and at the end.
Put the package that is to write them first on ``PYTHONPATH``, and ``tests`` after it.
"""

import shutil
import sys
from functools import partial
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from helpers import forked_fit
from torch import nn
from torch.utils.data import DataLoader
from write_examples import STORED, training_state

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, LocalSGDStrategy

MEAN = partial(DownpourStrategy, reduction="mean", n_push=2, n_pull=3)
CASES = {
    "gossip": partial(ElasticGossipStrategy, orthogonalize=True, overlap=True),
    "gossip_period": partial(ElasticGossipStrategy, orthogonalize=True, period=4, overlap=False),
    "local_sgd": partial(LocalSGDStrategy, orthogonalize=True, period=4, overlap=True),
    "mean": MEAN,
    "mean_bfloat16": MEAN,
    "mean_int4": partial(MEAN, wire_dtype="int4"),
    "mean_orthogonalize": partial(MEAN, orthogonalize=True),
    "mean_outer": partial(MEAN, outer_lr=0.8, outer_momentum=0.5),
    "local_sgd_adamw": partial(LocalSGDStrategy, period=4, adaptive_lr_scale=2**0.5),
}
DATA = forked_fit.regression(2 * 4 * 37)  # an epoch ends between two applications of the rule


class Layers(forked_fit.Linear):
    """Has a long matrix, and two square ones of one shape."""

    def __init__(self, adamw=False):
        super().__init__()
        self.adamw = adamw
        torch.manual_seed(0)
        hidden = [layer for sizes in pairwise((3, 32, 16, 16, 16)) for layer in (nn.Linear(*sizes), nn.Tanh())]
        self.layer = nn.Sequential(*hidden, nn.Linear(16, 1)).double()

    def on_train_start(self):
        forked_fit.recorded(self)["resumed"] = training_state(self.trainer)
        self.trainer.strategy.barrier()  # no worker may push while rank 0 reads the server's state

    def on_train_epoch_end(self):
        if self.current_epoch == 0:
            self.trainer.save_checkpoint(Path(self.trainer.default_root_dir, "saved.ckpt"))

    def on_train_batch_start(self, batch, batch_idx):
        """Record what was saved. At the end of an epoch, the module holds the consensus model instead."""
        if (self.current_epoch, batch_idx) == (1, 0) and self.trainer.ckpt_path is None:
            forked_fit.recorded(self)["saved"] = training_state(self.trainer)
            self.trainer.strategy.barrier()

    def configure_optimizers(self):
        if self.adamw:
            return torch.optim.AdamW(self.parameters(), 0.001)
        return torch.optim.SGD(self.parameters(), 0.002, momentum=0.5)


def loss(state):
    (module := Layers()).load_state_dict(state)
    return module.training_step(DATA.tensors, 0).item()


def fit(folder, case, **options):
    options |= {"train": DataLoader(DATA, 4), "precision": "bf16-true" if "bfloat16" in case else "64-true"}
    module, strategy = Layers(adamw="adamw" in case), CASES[case](start_method="fork")
    return forked_fit.fit(folder, module, strategy, max_epochs=2, limit_val_batches=0, **options)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        for case in CASES:
            (folder := Path(temporary, case)).mkdir()
            torch.save(
                [{key: rank[key] for key in ("saved", "state")} for rank in fit(folder, case)], folder / "ranks.pt"
            )
            for path in folder.glob("rank_*.pt"):
                path.unlink()
        shutil.make_archive(str(STORED / f"update_rules_{sys.argv[1]}"), "zip", temporary)
