"""What the examples show while they train. Rank 0 shows its own metrics, so no rank waits for another."""

import sys
from typing import Any, override

import lightning.pytorch as pl
from lightning.pytorch.callbacks import Callback, TQDMProgressBar
from tqdm import tqdm


class CompactBar(TQDMProgressBar):
    """A progress bar that fits the training loss and the main validation metric into 80 columns."""

    BAR_FORMAT = "{desc}{percentage:3.0f}%|{bar}| [{elapsed}<{remaining}{postfix}]"

    @override
    def on_train_epoch_start(self, trainer: pl.Trainer, *args: Any) -> None:
        super().on_train_epoch_start(trainer, *args)
        self.train_progress_bar.set_description(_epoch(trainer))

    @override
    def get_metrics(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> dict[str, Any]:
        metrics = super().get_metrics(trainer, pl_module)
        shown = ("train_loss", "val_accuracy" if "val_accuracy" in metrics else "val_loss")
        return {name: f"{metrics[name]:.3f}" for name in shown if name in metrics}


class EpochLines(Callback):
    """Prints one line per epoch, above the progress bar if there is one."""

    @override
    def on_validation_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if trainer.is_global_zero:
            seen = trainer.callback_metrics
            metrics = ", ".join(f"{name} {seen[name]:.4f}" for name in ("val_accuracy", "val_loss") if name in seen)
            tqdm.write(f"{_epoch(trainer)}: {metrics} (rank 0)")
            sys.stdout.flush()


class StepLines(Callback):
    """Prints the training loss every ``every`` steps, for output that has no progress bar."""

    def __init__(self, every: int) -> None:
        self._every = every

    @override
    def on_train_batch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule, outputs: Any, *args: Any) -> None:
        if trainer.is_global_zero and outputs and trainer.global_step % self._every == 0:
            print(f"step {trainer.global_step}: train_loss {outputs['loss']:.4f} (rank 0)", flush=True)


def _epoch(trainer: pl.Trainer) -> str:
    return f"epoch {trainer.current_epoch + 1}/{trainer.max_epochs}"
