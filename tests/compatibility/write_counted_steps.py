"""Store saves in mid-epoch of a program that counts steps: ``python tests/compatibility/write_counted_steps.py NAME``.

Up to 83a04ab such a program got its batches on demand; now every rank takes every step.
``stored/counted_steps_<NAME>.zip`` gets a folder for each scheme, with the checkpoint ``step=15.ckpt`` and with
``trained.json``, the rows that each rank had trained by then. Put the package that is to write them first on
``PYTHONPATH``, and ``tests`` after it.
"""

import json
import os
import shutil
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import lightning.pytorch as pl
from helpers import load_balancing
from helpers.forked_fit import recorded
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor
from write_examples import STORED

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, LocalSGDStrategy

ROWS, SAVED_AT = 160, 15

SCHEMES: dict[str, Callable[..., Any]] = {
    "auto": lambda **options: LocalSGDStrategy(period="auto", wire_dtype="int4", **options),
    "asynchronous": lambda **options: ElasticGossipStrategy(asynchronous=True, period=2, **options),
    "downpour": lambda **options: DownpourStrategy(n_push=2, n_pull=2, **options),
}


class Counting(load_balancing.Walk):
    """Reads ``batch_idx`` and ``global_step`` in every step, and records the rows that it had trained at each save."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        recorded(self).setdefault("counters", []).append((self.current_epoch, batch_idx, self.global_step))
        return super().training_step(batch, batch_idx)

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        rows = [row for batch in recorded(self).get("epochs", {}).get(0, ()) for row in batch]
        recorded(self).setdefault("at", {})[checkpoint["global_step"]] = rows


def train(folder: Path, scheme: str, ckpt_path: Path | None = None, **options: Any) -> list[dict[str, Any]]:
    """Train two ranks for two epochs; return what each has recorded. Rank 1 is slower, unless the training resumes."""
    pl.seed_everything(3, verbose=False)
    strategy = SCHEMES[scheme](start_method="fork", timeout=timedelta(seconds=60), **options)
    saving = ModelCheckpoint(Path("saved") / scheme, "{step}", every_n_train_steps=SAVED_AT, save_top_k=-1)
    module = Counting(ROWS, () if ckpt_path else (0.02, 0.06))
    return load_balancing.train(folder, module, strategy, 2, [] if ckpt_path else [saving], ckpt_path, max_epochs=2)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        os.chdir(temporary)
        for each in SCHEMES:
            trained = [result["at"][SAVED_AT] for result in train(Path(temporary), each)]
            assert len(trained[0]) > len(trained[1]), "the ranks have not trained at their own pace"
            for path in Path("saved", each).iterdir():
                if not path.name.startswith(f"step={SAVED_AT}."):
                    shutil.rmtree(path) if path.is_dir() else path.unlink()
            Path("saved", each, "trained.json").write_text(json.dumps(trained))
        shutil.make_archive(str(STORED.resolve() / f"counted_steps_{sys.argv[1]}"), "zip", "saved")
