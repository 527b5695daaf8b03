"""Count the updates to 97 % validation accuracy on MNIST, from which the times over slow links are computed.

    python -m benchmarks.network.accuracy --data-dir DIR --results-dir logs/results

Four ranks on this host, without slow links, train the thesis' network with its settings (arXiv:1812.02407;
`examples/mnist.py`). Every 100 updates they validate: under DDP its model, under gossip the consensus model. Each
set-up of `schemes.py` is trained once, until it reaches this accuracy. Each validation has one row in
``results/network_accuracy.csv``; existing set-ups are not trained again.
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from common.image_data import SOURCES, DataNotFoundError, ImageData, prepare
from common.tensor_data import EVALUATION_BATCH, TensorLoader
from lightning.fabric.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.callbacks import Callback
from mnist import Classifier, mlp

from benchmarks import RESULTS
from benchmarks.network.schemes import ACCURACY, ACCURACY_FILE, GOSSIP, make_strategy
from benchmarks.shared.options import make_parser
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.trainer import make_trainer

RANKS = 4
EVERY = 100
"""Updates between two validations."""
MOST = 8000
"""Maximum number of updates of a set-up."""
LIMIT = 4 * 3600.0
"""Time limit of a set-up in seconds."""
CHOICES = ("ddp", *GOSSIP)
SEED = 1234
"""The only seed in the thesis."""


class ShardedValidation(ImageData):
    """The example's MNIST data; each rank validates on an equal part, because all have the same model."""

    def val_dataloader(self) -> TensorLoader:
        trainer: Any = self.trainer
        validation, rank = self._loaded().validation, trainer.global_rank
        return TensorLoader(validation.part(torch.arange(rank, len(validation.labels), RANKS)), EVALUATION_BATCH)


class UntilAccurate(Callback):
    """Stops the run at :data:`ACCURACY`, and then writes one row per validation.

    Args:
        name: the name of the set-up.
        out: the file.
    """

    def __init__(self, name: str, out: Path) -> None:
        self.name, self.out = name, out
        self.rows: list[dict[str, object]] = []

    def on_validation_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        accuracy = float(trainer.strategy.reduce(trainer.callback_metrics["val_accuracy"], reduce_op="mean"))
        if trainer.is_global_zero:
            self.rows.append({"setup": self.name, "updates": trainer.global_step, "accuracy": accuracy})
            print(f"{self.name}: {trainer.global_step} updates, validation accuracy {accuracy:.4f}", flush=True)
        if accuracy >= ACCURACY:
            trainer.should_stop = True

    def on_fit_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if trainer.is_global_zero:
            append(self.out, self.rows)


def train(setup: str, data_dir: Path | None, out: Path) -> None:
    """Train ``setup`` to the required accuracy; the environment defines the rank."""
    torch.set_num_threads(1)
    pl.seed_everything(SEED, verbose=False)
    options = argparse.Namespace(
        batch_size=32 * RANKS, data_shares="fixed", non_iid=None, seed=SEED,
        data_dir=data_dir, validation=8800, validate_on="held-out",
    )  # fmt: skip
    trainer = make_trainer(
        devices=RANKS,
        strategy=make_strategy(setup, evaluate="consensus", shared_memory=True),
        plugins=[TorchElasticEnvironment()],
        max_steps=MOST,
        val_check_interval=EVERY,
        callbacks=[UntilAccurate(setup, out)],
    )
    trainer.fit(Classifier(mlp(), lr=0.001, momentum=0.99, seed=SEED), ShardedValidation(options, "mnist"))


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    parser.add_argument("--data-dir", type=Path, help="folder with torchvision's MNIST; downloaded by default")
    parser.add_argument(
        "--setups", nargs="+", choices=CHOICES, default=CHOICES, metavar="NAME", help=", ".join(CHOICES)
    )
    parser.add_argument("--out", type=Path, default=RESULTS / ACCURACY_FILE)
    add_results_dir(parser)
    args = parser.parse_args()
    try:
        prepare(SOURCES["mnist"], args.data_dir)
    except DataNotFoundError as error:
        parser.error(str(error))
    for setup in args.setups:
        if not find(read(args.out), {"setup": setup}):
            run_ranks(RANKS, partial(train, setup, args.data_dir, args.out), LIMIT)
    report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
