"""Small training for tests that need real processes; each rank writes its results to a JSON file."""

# a Trainer gets its attributes at run time, and what is an attribute of a module torch declares Tensor | Module
# mypy: disable-error-code="attr-defined, union-attr, operator"

import argparse
import json
import os
import signal
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import Callback
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import lightning_gossip
from lightning_gossip.trainer import start


class Blobs(pl.LightningModule):
    """Two classes, separated by the sum of eight features."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, y = batch
        return nn.functional.cross_entropy(self.layers(x), y)

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        x, y = batch
        self.log("accuracy", (self.layers(x).argmax(1) == y).float().mean(), sync_dist=True)

    def test_step(self, batch: Any, batch_idx: int) -> None:
        self.validation_step(batch, batch_idx)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


class Fault(Callback):
    """Applies a fault to one rank at one batch; records the process ids of the ranks, and how each one ended.

    ``paced`` makes training slow until the test writes the file "enough". A training without a number of epochs then
    ends, so that its length suits a node of any speed.
    """

    def __init__(self, kind: str, rank: int, batch: int, out: Path) -> None:
        self.kind, self.rank, self.batch, self.out = kind, rank, batch, out
        self.done = False
        self.training = False

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        (self.out / f"pid_{trainer.global_rank}").write_text(str(os.getpid()))
        if self.kind == "setup" and trainer.global_rank == self.rank:
            raise ValueError("boom in setup")

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        if not self.training:
            self.training = True
            (self.out / f"training_{trainer.global_rank}").write_text(str(os.getpid()))
        if batch_idx == 2:
            (self.out / f"trained_{trainer.global_rank}").write_text(str(os.getpid()))
        if self.kind == "slow":
            time.sleep(0.05)
        if self.kind == "paced" and not (self.out / "enough").exists():
            time.sleep(0.3)
        if trainer.global_rank != self.rank or trainer.global_step < self.batch or self.done:
            return  # step counts may skip values: with load balancing, ranks continue from the highest count
        self.done = True
        if self.kind == "raise":
            raise ValueError("boom")
        if self.kind == "shard":
            os.kill(trainer.strategy.exchange.processes[0].pid, signal.SIGKILL)
        if self.kind == "hang":
            time.sleep(3600)
        if self.kind in ("SIGKILL", "SIGTERM", "SIGINT", "SIGSTOP"):
            os.kill(os.getpid(), getattr(signal, self.kind))

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        if trainer.max_epochs == -1 and trainer.current_epoch >= 2:
            trainer.should_stop = trainer.strategy.reduce_boolean_decision((self.out / "enough").exists())

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        ending = {"type": type(exception).__name__, "text": str(exception), "time": time.time()}
        (self.out / f"ending_{trainer.global_rank}.json").write_text(json.dumps(ending))


class Stream(IterableDataset):
    """Yields five batches, and then waits for more for ever."""

    def __init__(self, data: TensorDataset, out: Path) -> None:
        self.data, self.out = data, out

    def __iter__(self) -> Iterator[Any]:
        yield from (self.data[index] for index in range(5 * 16))
        (self.out / f"blocked_{torch.distributed.get_rank()}").write_text(str(os.getpid()))
        time.sleep(3600)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("out", type=Path)
    parser.add_argument("--strategy", nargs="+", default=["elastic_gossip"], help="one training after the other")
    parser.add_argument("--devices", type=int, default=4)
    parser.add_argument("--replicas-per-node", type=int, help="needs --timeout")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--accelerator", default="cpu")
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--fits", type=int, default=1, help="each fit after the first trains one more epoch")
    parser.add_argument("--timeout", type=float, default=0, help="seconds; 0 keeps the named strategy's default")
    parser.add_argument("--probability", type=float, default=1.0)
    parser.add_argument("--min-replicas", type=int)
    parser.add_argument("--restarts", type=int, default=0)
    parser.add_argument("--lost-after", type=float, default=30, help="seconds")
    parser.add_argument("--start-method", default="popen")
    parser.add_argument("--start-seconds", type=float, help="for all ranks to connect; the package's own by default")
    parser.add_argument("--fault", default="none:0:0", help="kind:rank:batch")
    args = parser.parse_args()

    for name in args.strategy:
        train(name, args)


def train(name: str, args: argparse.Namespace) -> None:
    kind, rank, batch = args.fault.split(":")
    pl.seed_everything(1, verbose=False)
    x = torch.randn(512, 8)
    data = TensorDataset(x, (x.sum(1) > 0).long())
    strategy: Any = name
    if args.timeout:
        strategy = lightning_gossip.ElasticGossipStrategy(
            timeout=timedelta(seconds=args.timeout),
            probability=args.probability,
            min_replicas=args.min_replicas,
            restarts=args.restarts,
            lost_after=timedelta(seconds=args.lost_after),
            start_method=args.start_method,
            replicas_per_node=args.replicas_per_node,
        )
    if args.start_seconds:
        start.START_TIMEOUT = timedelta(seconds=args.start_seconds)
    trainer = pl.Trainer(
        accelerator=args.accelerator,
        devices=args.devices,
        num_nodes=args.nodes,
        strategy=strategy,
        max_epochs=args.epochs,
        logger=False,
        default_root_dir=args.out,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[Fault(kind, int(rank), int(batch), args.out)],
    )
    module = Blobs()
    for _ in range(args.fits):
        loader = DataLoader(Stream(data, args.out), 16) if kind == "stream" else DataLoader(data, 16, shuffle=True)
        trainer.fit(module, loader, DataLoader(data, 64))
        trainer.fit_loop.max_epochs += 1
    [tested] = trainer.test(module, DataLoader(data, 64), verbose=False)
    result = {
        "accuracy": tested["accuracy"],
        "step": trainer.strategy.step,
        "state": {name: value.flatten().tolist() for name, value in module.state_dict().items()},
    }
    (args.out / f"result_{trainer.global_rank}.{name}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
