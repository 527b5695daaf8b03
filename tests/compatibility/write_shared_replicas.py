"""Store checkpoints of replicas that two ranks train: ``python tests/compatibility/write_shared_replicas.py NAME``.

``stored/shared_replicas_<NAME>.zip`` gets a folder with DDP within a replica, and one with shards. Each has a
checkpoint and the final replicas. Put the package that is to write them first on ``PYTHONPATH``, then ``tests``.
"""

import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from helpers import forked_fit
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from lightning_gossip import LocalSGDStrategy

KINDS = ("ddp", "shards")


class Adapted(forked_fit.Linear):
    def __init__(self, kind: str) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.kind, self.layer = kind, nn.Sequential(nn.Linear(3, 4).requires_grad_(False), nn.Linear(4, 1)).double()

    def configure_model(self) -> None:
        if self.kind == "shards" and not hasattr(self.layer, "reshard"):
            fully_shard(self.layer, mesh=self.device_mesh["member"])


class Ends(forked_fit.Recorder):
    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        state = {name: v.full_tensor() if isinstance(v, DTensor) else v for name, v in pl_module.state_dict().items()}
        torch.save(state, self.folder / f"rank_{trainer.global_rank}.pt")


def train(folder: Path, kind: str, **trainer: Any) -> list[dict[str, Any]]:
    """Train for two epochs on four ranks, and return the final replica of each."""
    strategy = LocalSGDStrategy(
        period=4, overlap=True, adaptive_lr_scale=1, start_method="fork", replica_size=2, evaluate="replica"
    )
    return forked_fit.fit(folder, Adapted(kind), strategy, devices=4, recorder=Ends(folder), max_epochs=2, **trainer)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        kept = Path(temporary, "kept")
        for each in KINDS:
            saving = ModelCheckpoint(kept / each, "{epoch}", save_top_k=-1)
            torch.save(train(Path(temporary), each, callbacks=[saving], enable_checkpointing=True), kept / f"{each}.pt")
            (kept / each / "epoch=1.ckpt").unlink()
            shutil.rmtree(kept / each / "epoch=1.ckpt.replicas")
        shutil.make_archive(str(Path(__file__).with_name("stored") / f"shared_replicas_{sys.argv[1]}"), "zip", kept)
