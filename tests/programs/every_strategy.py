"""Trains with the named schemes on two ranks, on any system; for `test_any_system.py`.

python every_strategy.py FOLDER START_METHOD ENDING SCHEME…

With the ending "resume" each scheme trains, saves, and resumes into the same file. With "error" or "Ctrl-C" rank 1 ends
so in its third step.
"""

import os
import signal
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import lightning.pytorch as pl
from helpers.forked_fit import Linear, regression
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader


class Ending(Linear):
    def __init__(self, folder, ending):
        super().__init__()
        self.folder, self.ending = folder, ending

    def on_train_start(self):
        (self.folder / f"pid_{self.global_rank}").write_text(str(os.getpid()))
        self.print(f"begins in epoch {self.current_epoch}", flush=True)

    def on_train_batch_start(self, batch, batch_idx):
        if self.global_rank == 1 and batch_idx == 2 and self.ending != "resume":
            (self.folder / "ended_at").write_text(str(time.time()))
            if self.ending == "error":
                raise ZeroDivisionError("of rank 1")
            signal.raise_signal(signal.SIGINT)


def fit(folder, start_method, ending, scheme, epochs, resumes=False):
    options = {"shared_memory": False} if scheme.startswith(("elastic", "asynchronous")) else {}
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=strategy_of(scheme, start_method=start_method, **options),
        max_epochs=epochs,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=ModelCheckpoint(folder / scheme, filename="only", enable_version_counter=False),
    )
    loader, saved = DataLoader(regression(96), 4), folder / scheme / "only.ckpt"
    trainer.fit(Ending(folder, ending), loader, loader, ckpt_path=saved if resumes else None)
    if trainer.is_global_zero:
        print(f"{scheme}: loss {trainer.callback_metrics['val_loss']:.6f}", flush=True)


if __name__ == "__main__":
    folder, start_method, ending, *schemes = sys.argv[1:]
    for scheme in schemes:
        pl.seed_everything(0, verbose=False)
        fit(Path(folder), start_method, ending, scheme, 1 if ending == "resume" else 10_000)
        fit(Path(folder), start_method, ending, scheme, 3, resumes=True)
