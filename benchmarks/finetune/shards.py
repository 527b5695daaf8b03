"""Measure memory and bytes of each rank if FSDP2 shards two replicas, beside DDP within them.

    python -m benchmarks.finetune.shards            # needs Linux and 20 GB of memory
    python -m benchmarks.finetune.shards --table    # print existing results

The model has 101 M parameters in 24 linear layers, and trains with AdamW and DiLoCo in 4 bits for two rounds. Memory is
the peak of a rank's resident memory, above its level before the model exists. Set-ups with rows are not measured again.
"""

from __future__ import annotations

import ctypes
import tempfile
from pathlib import Path

import lightning.pytorch as pl
import torch
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from benchmarks import RESULTS
from benchmarks.shared.meters import peak_gb
from benchmarks.shared.options import make_parser
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import show
from benchmarks.shared.trainer import make_trainer, quieten
from lightning_gossip import DiLoCoStrategy

FILE = "finetune_shards.csv"
M_MMAP_THRESHOLD = -3
LAYERS, WIDTH, PERIOD, ROUNDS = 24, 2048, 2, 2
SETUPS = (("ddp", 2), ("fsdp", 2), ("fsdp", 4))
"""What the ranks of a replica use, and their number."""


class Measured(pl.LightningModule):
    """Trains one epoch, saves a checkpoint, and adds a row for each rank to ``file``."""

    def __init__(self, setup: str, file: Path) -> None:
        super().__init__()
        self._setup, self._file, self.layers = setup, file, nn.Sequential()

    def configure_model(self) -> None:
        self._before = peak_gb()
        torch.manual_seed(0)
        for _ in range(LAYERS):
            self.layers.append(layer := nn.Linear(WIDTH, WIDTH))
            if self._setup == "fsdp":
                fully_shard(layer, mesh=self.device_mesh["member"])
        if self._setup == "fsdp":
            fully_shard(self.layers, mesh=self.device_mesh["member"])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), 1e-4)

    def training_step(self, batch: Tensor) -> Tensor:
        return (self.layers(batch) - batch).square().mean()

    def on_train_epoch_end(self) -> None:
        strategy = self.trainer.strategy
        row = {"setup": self._setup, "members": strategy.ranks_per_replica, "rank": self.global_rank}
        row |= {"round_mb": strategy.exchange.stats.bytes_sent / ROUNDS / 1e6, "training_gb": peak_gb() - self._before}
        self.trainer.save_checkpoint(Path(self.trainer.default_root_dir, "last.ckpt"))
        rows = strategy.gather(row | {"checkpoint_gb": peak_gb() - self._before})
        if self.trainer.is_global_zero:
            append(self._file, rows)


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    parser.add_argument("--out", type=Path, default=RESULTS, help="folder of the results")
    parser.add_argument("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    quieten()
    # else glibc keeps freed buffers of FSDP's collectives, which take more memory than the shards
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**20)
    torch.set_num_threads(1)
    for setup, members in SETUPS:
        if args.table or find(read(args.out / FILE), {"setup": setup, "members": members}):
            continue
        with tempfile.TemporaryDirectory() as folder:
            strategy = DiLoCoStrategy(period=PERIOD, replica_size=members, start_method="fork")
            options = {"max_epochs": 1, "default_root_dir": folder, "use_distributed_sampler": True}
            data = DataLoader(torch.randn(2 * members * PERIOD * ROUNDS, WIDTH))
            make_trainer(devices=2 * members, strategy=strategy, **options).fit(Measured(setup, args.out / FILE), data)
    head = ("within a replica", "ranks", "rank", "MB a round", "training, GB", "checkpoint, GB")
    show("shards", head, [list(row.values()) for row in read(args.out / FILE)])


if __name__ == "__main__":
    main()
