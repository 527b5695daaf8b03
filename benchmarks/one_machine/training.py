"""The measured script: ``training.py REPLICAS START_METHOD FILE``. Rank 0 writes its measurements to the file."""

import json
import sys
import time
from pathlib import Path

import lightning as L
import psutil
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy

STEPS = 8


class Measured(L.LightningModule):
    """A linear layer, so small that the processes account for all memory."""

    def __init__(self, out: Path, is_forked: bool) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 1)
        self._out, self._is_forked = out, is_forked
        self._ready_at = 0.0

    def training_step(self, batch: Tensor) -> Tensor:
        return self.layer(batch).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)

    def on_train_start(self) -> None:
        self.trainer.strategy.barrier()
        self._ready_at = time.time()

    def on_train_epoch_end(self) -> None:
        self.trainer.strategy.barrier()
        if self.global_rank == 0:
            first = psutil.Process().parent() if self._is_forked else psutil.Process()
            memory = sum(each.memory_full_info().pss for each in (first, *first.children(recursive=True)))
            self._out.write_text(json.dumps({"ready_at": self._ready_at, "pss": memory}))
        self.trainer.strategy.barrier()  # no rank may exit before it is measured


def main() -> None:
    replicas, start_method, out = int(sys.argv[1]), sys.argv[2], Path(sys.argv[3])
    L.seed_everything(0)
    trainer = L.Trainer(
        strategy=ElasticGossipStrategy(replicas_per_node=replicas, start_method=start_method),
        accelerator="cpu",
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Measured(out, is_forked=start_method == "fork"), DataLoader(torch.randn(STEPS * replicas, 8)))


if __name__ == "__main__":
    main()
