"""Train a small network on Iris with replicas that gossip (the smallest experiment of arXiv:1812.02407).

python examples/iris.py --devices 4 --strategy elastic-gossip

The defaults are Nesterov momentum 0.99 and learning rate 0.01. Under downpour the server adds up the updates of all
workers, and the defaults are 0.9 and 0.03 divided by --n-push, chosen on the validation set.
"""

from __future__ import annotations

from typing import Any

import lightning.pytorch as pl
import torch
from common.classifier import Classifier
from common.command_line import make_parser, make_strategy, parse, sgd_by_strategy
from common.tensor_data import Labelled, Sets, TensorData
from common.training import checkpoint_to_resume, evaluate_and_report, prepare_before_launch, shared_options
from sklearn.datasets import load_iris
from torch import nn

from lightning_gossip import RankTensorBoardLogger

TRAIN, VALIDATION = 100, 25  # of 150; the rest is the test set

default_to_strategy = sgd_by_strategy(usual=(0.01, 0.99), downpour=(0.03, 0.9))


class Iris(TensorData):
    """The Iris dataset, with its 4 features standardized."""

    def load(self) -> Sets:
        data: Any = load_iris()
        inputs = torch.tensor(data.data, dtype=torch.float32)
        order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(self.args.seed))
        train, validation, test = order.tensor_split((TRAIN, TRAIN + VALIDATION))
        flowers = Labelled((inputs - inputs[train].mean(0)) / inputs[train].std(0), torch.tensor(data.target))
        return Sets(*map(flowers.part, (train, validation, test)))


def main() -> None:
    parser = make_parser(__doc__, epochs=20, batch_size=4, lr=None, momentum=None, log_every=10)
    args = parse(parser, default_to_strategy)
    pl.seed_everything(args.seed, verbose=False)
    network = nn.Sequential(nn.Linear(4, 10), nn.ReLU(), nn.Linear(10, 3))
    model = Classifier(network, args.lr, args.momentum, args.seed)
    data = Iris(args)
    prepare_before_launch(data)

    logger = RankTensorBoardLogger(args.log_dir, name="iris", version=args.run_id)
    trainer = pl.Trainer(
        strategy=make_strategy(args),  # by default ElasticGossipStrategy(alpha=0.5, period=1, evaluate="replica")
        accelerator=args.accelerator,
        devices=args.devices,
        num_nodes=args.num_nodes,
        max_epochs=args.epochs,
        logger=logger,
        **shared_options(args),  # GossipMonitor, ModelCheckpoint and the progress bar
    )
    trainer.fit(model, data, ckpt_path=checkpoint_to_resume(args, logger))
    evaluate_and_report(args, trainer, model, data)


if __name__ == "__main__":
    main()
