"""One ``fit`` of two ranks with AdamW, a validation and a checkpoint, and the peaks of its memory."""

import os
import signal
import tempfile
import time
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
import torch._dynamo  # else each fork would import it for its optimizer
from torch import Tensor
from torch.utils.data import DataLoader

import lightning_gossip
from benchmarks.shared import mock_gpu
from benchmarks.shared.meters import peak_gb
from benchmarks.shared.models import square_layers
from benchmarks.shared.trainer import make_trainer, quieten
from lightning_gossip.exchange.rounds.exchange import Rounds

PHASES = "start", "training", "validation", "checkpoint", "end"
_STEPS = 4


class Layers(pl.LightningModule):
    """Square matrices side by side, so that activations take no memory."""

    def __init__(self, layers: int, width: int, dtype: torch.dtype) -> None:
        super().__init__()
        self.layers = square_layers(layers, width, bias=False, dtype=dtype)

    def training_step(self, batch: Tensor) -> Tensor:
        strategy = self.trainer.strategy
        if self.training and isinstance(getattr(strategy, "exchange", None), Rounds) and strategy.scheme.synchronous:
            strategy.exchange.pause()  # else chance would decide whether a round's chunks add to those of the optimizer
        return sum((weight * batch).sum() for weight in self.parameters())

    def validation_step(self, batch: Tensor) -> None:
        self.training_step(batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), foreach=False)  # else its temporary copy would hide one of ours


class Peaks(pl.Callback):
    """Writes the peak bytes of rank 0 in each phase to a file: on the mock GPU, and of the whole process.

    With ``rejoins``, rank 1 is killed in the second step, and the run lasts until its next process has made one.
    """

    def __init__(self, folder: Path, rejoins: bool) -> None:
        self._folder, self._rejoins = folder, rejoins
        self._peaks: dict[str, tuple[float, float]] = {}

    def _end(self, phase: str) -> None:
        device, process = self._peaks.get(phase, (0, 0))
        self._peaks[phase] = max(device, mock_gpu.take_peak()), max(process, 1e9 * peak_gb())

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self._end("start")

    def on_train_batch_end(self, trainer: pl.Trainer, *args: Any) -> None:
        killed, back = self._folder / "killed", self._folder / "back"
        self._end("training")
        if not self._rejoins:
            return
        if trainer.global_rank == 0:
            trainer.should_stop = back.exists()
            time.sleep(0.2)
        elif killed.exists():
            back.touch()
        elif trainer.global_step == 2:
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self._end("validation")
        trainer.save_checkpoint(self._folder / "last.ckpt")
        self._end("checkpoint")

    def on_fit_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self._end("end")
        if trainer.global_rank == 0:
            torch.save(self._peaks, self._folder / "peaks.pt")


def peaks(scheme: str, arguments: dict[str, Any], module: Layers, has_room: bool) -> dict[str, tuple[float, float]]:
    """Train within :func:`mock_gpu.run`, and return what :class:`Peaks` has found; the scheme "alone" has one rank."""
    quieten()
    if not has_room:
        mock_gpu.set_memory(0)
    alone, rejoins = scheme == "alone", "restarts" in arguments
    if alone:
        strategy = pl.strategies.SingleDeviceStrategy(mock_gpu.device())
    else:
        strategy = getattr(lightning_gossip, f"{scheme}Strategy")(start_method="fork", **arguments)
    steps, weight = 100 if rejoins else 20 if arguments.get("period") == "auto" else _STEPS, next(module.parameters())
    data = torch.randn((1 if alone else 2) * steps, len(weight), dtype=weight.dtype)
    with tempfile.TemporaryDirectory() as folder:
        make_trainer(
            accelerator=mock_gpu.Accelerator(),
            devices=1 if alone else 2,
            strategy=strategy,
            callbacks=[Peaks(Path(folder), rejoins)],
            max_epochs=1,
            limit_val_batches=1,
            use_distributed_sampler=True,
        ).fit(module, DataLoader(data), DataLoader(data))
        return torch.load(Path(folder, "peaks.pt"))
