"""Train a small network on Iris with replicas that gossip (the smallest experiment of arXiv:1812.02407).

python examples/iris.py --devices 4 --strategy elastic-gossip
python examples/iris.py --devices 4 --strategy downpour

The defaults are Nesterov momentum 0.99 and learning rate 0.01. With --reduction sum, Downpour's server sums the
workers' updates, and the defaults are 0.9 and 0.03 divided by --n-push, chosen on the validation set.
"""

import argparse
from typing import Any

import lightning.pytorch as pl
import torch
from common import command_line, data_shards, tensor_data, training
from lightning.pytorch.strategies import DDPStrategy, Strategy
from sklearn.datasets import load_iris
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader
from torchmetrics.functional.classification import multiclass_accuracy

from lightning_gossip import (
    DiLoCoStrategy,
    DownpourStrategy,
    ElasticGossipStrategy,
    GossipStrategy,
    LocalSGDStrategy,
    RankTensorBoardLogger,
)

TRAIN, VALIDATION = 100, 25  # of 150; the rest is the test set

default_to_strategy = command_line.sgd_by_strategy(usual=(0.01, 0.99), downpour=(0.03, 0.9))  # lr and momentum


def mlp() -> nn.Sequential:
    """Return a network from 4 measurements of a flower to the logits of 3 species."""
    return nn.Sequential(nn.Linear(4, 10), nn.ReLU(), nn.Linear(10, 3))


class Classifier(pl.LightningModule):
    """Trains ``network`` with cross-entropy and SGD. Nothing in it depends on the strategy."""

    def __init__(
        self, network: nn.Module, lr: float, momentum: float, seed: int, augment: Any = None, schedule: Any = None
    ) -> None:
        super().__init__()
        self.network = network
        self.lr = lr
        self.momentum = momentum
        self.seed = seed
        self.augment, self.schedule = augment, schedule  # functions of a batch's inputs, and of the optimizer

    def training_step(self, batch: tuple[Tensor, Tensor], batch_idx: int) -> Tensor:
        if batch_idx == 0:  # each rank draws its own random numbers, and a resumed run draws the same
            torch.manual_seed(data_shards.mixed_seed(self.seed, self.current_epoch, self.global_rank, "training"))
        inputs, labels = batch
        loss = cross_entropy(self.network(inputs if self.augment is None else self.augment(inputs)), labels)
        self.log("train_loss", loss, prog_bar=True)
        return loss

    def validation_step(self, batch: tuple[Tensor, Tensor], batch_idx: int) -> None:
        self._evaluate(batch, "val")

    def test_step(self, batch: tuple[Tensor, Tensor], batch_idx: int) -> None:
        self._evaluate(batch, "test")

    def _evaluate(self, batch: tuple[Tensor, Tensor], stage: str) -> None:
        inputs, labels = batch
        logits = self.network(inputs)
        accuracy = multiclass_accuracy(logits, labels, logits.shape[1], average="micro")  # of this rank only
        metrics = {f"{stage}_loss": cross_entropy(logits, labels), f"{stage}_accuracy": accuracy}
        self.log_dict(metrics, prog_bar=stage == "val", batch_size=len(labels))

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), self.lr, self.momentum, nesterov=self.momentum > 0, fused=True)
        if self.schedule is None:
            return optimizer
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": self.schedule(optimizer), "monitor": "val_loss"}}


class Iris(pl.LightningDataModule):
    """150 flowers with standardized features: 100 for training, 25 for validation and 25 for testing."""

    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__()
        self.args = args

    def load(self) -> tensor_data.Sets:
        features, labels = load_iris(return_X_y=True)
        inputs = torch.tensor(features, dtype=torch.float32)
        order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(self.args.seed))
        train, validation, test = order.tensor_split((TRAIN, TRAIN + VALIDATION))
        flowers = tensor_data.Labelled((inputs - inputs[train].mean(0)) / inputs[train].std(0), torch.tensor(labels))
        return tensor_data.Sets(flowers.part(train), flowers.part(validation), flowers.part(test))

    def setup(self, stage: str) -> None:
        self.sets = self.load()

    def train_dataloader(self) -> DataLoader:
        dataset = tensor_data.BatchedDataset(*self.sets.train)
        shard = tensor_data.shard_options(self.sets.train, self.args, self.trainer)  # this rank's sampler, batch size
        return DataLoader(dataset, **shard, drop_last=True, collate_fn=dataset.collate)

    def val_dataloader(self) -> DataLoader:
        return tensor_data.unsharded_loader(self.sets.validation)

    def test_dataloader(self) -> DataLoader:
        return tensor_data.unsharded_loader(self.sets.test)


def make_strategy(args: argparse.Namespace) -> Strategy | str:
    """Return the strategy that --strategy selects."""
    more = command_line.strategy_options(args)  # from the other flags, such as --peers and --min-replicas
    match args.strategy:
        case "elastic-gossip":  # every `period` steps, pairs of ranks move toward each other by `alpha`
            return ElasticGossipStrategy(alpha=args.alpha, period=args.period, **more)
        case "gossip":  # a rank averages its weights with those of a peer
            return GossipStrategy(variant=args.variant, period=args.period, **more)
        case "downpour":  # workers push updates to a parameter server, which averages them by default
            return DownpourStrategy(reduction=args.reduction, n_push=args.n_push, n_pull=args.n_pull, **more)
        case "local-sgd":
            return LocalSGDStrategy(period=args.period, **more)
        case "diloco":
            return DiLoCoStrategy(period=args.period, **more)
        case "all-reduce":
            return DDPStrategy(**more)
    return command_line.make_strategy(args)  # local and none, which do not communicate


def main() -> None:
    parser = command_line.make_parser(__doc__, epochs=20, batch_size=4, lr=None, momentum=None, log_every=10)
    parser.set_defaults(strategy="elastic-gossip")  # for Downpour: strategy="downpour"
    args = command_line.parse(parser, default_to_strategy, make_strategy)

    pl.seed_everything(args.seed, verbose=False)
    model = Classifier(mlp(), args.lr, args.momentum, args.seed)
    data = Iris(args)
    training.prepare_before_launch(data)

    logger = RankTensorBoardLogger(args.log_dir, name="iris", version=args.run_id)  # one curve for each rank
    trainer = pl.Trainer(
        strategy=args.strategy_object,  # from make_strategy above
        accelerator=args.accelerator,
        devices=args.shared_gpus or args.devices,  # if ranks share GPUs, the strategy has `replicas_per_node`
        num_nodes=args.num_nodes,
        max_epochs=args.epochs,
        logger=logger,
        **training.shared_options(args),  # GossipMonitor, ModelCheckpoint and the progress bar
    )
    trainer.fit(model, data, ckpt_path=training.checkpoint_to_resume(args, logger))
    training.evaluate_and_report(args, trainer, model, data)  # tests each replica and their average


if __name__ == "__main__":
    main()
