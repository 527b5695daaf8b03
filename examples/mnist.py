"""Train an MLP on MNIST with replicas that gossip, with the settings of arXiv:1812.02407.

python examples/mnist.py --devices 4 --strategy elastic-gossip --probability 0.125 --peers uniform
python examples/mnist.py --devices 4 --strategy downpour

The defaults are Nesterov momentum 0.99 and learning rate 0.001. With --reduction sum, Downpour's server sums the
workers' updates, and the defaults are plain SGD and 0.1 divided by --n-push, as in the DistBelief project.
"""

import argparse
from typing import Any

import lightning.pytorch as pl
import torch
from common import command_line, data_shards, image_data, models, tensor_data, training
from lightning.pytorch.strategies import DDPStrategy, Strategy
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

default_to_strategy = command_line.sgd_by_strategy(usual=(0.001, 0.99), downpour=(0.1, 0.0))  # lr and momentum


def mlp() -> nn.Sequential:
    """Return the thesis' network, with 2.9 million parameters."""
    network = nn.Sequential(
        models.Normalize(mean=(0.1307,), std=(0.3081,)), nn.Flatten(), nn.Dropout(0.2),
        nn.Linear(784, 1024), nn.ReLU(), nn.Dropout(0.5),
        nn.Linear(1024, 1024), nn.ReLU(), nn.Dropout(0.5),
        nn.Linear(1024, 1024), nn.ReLU(), nn.Dropout(0.5),
        nn.Linear(1024, 10),
    )  # fmt: skip
    return models.kaiming(network)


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
        if batch_idx == 0:  # each rank draws its own dropout masks, and a resumed run draws the same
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


class MNIST(pl.LightningDataModule):
    """Digits of 28×28 pixels: 60,000 for training, less --validation held-out ones, and 10,000 for testing."""

    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__()
        self.args = args
        self.source = image_data.SOURCES["mnist"]
        self.sets = None

    def prepare_data(self) -> None:  # torchvision downloads the images, unless --data-dir has them
        image_data.prepare(self.source, self.args.data_dir)

    def setup(self, stage: str) -> None:
        if self.sets is None:
            train, test = image_data.read(self.source, self.args.data_dir)  # uint8 tensors in memory
            self.sets = image_data.hold_out(train, test, self.args)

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
    parser = command_line.make_parser(__doc__, epochs=5, batch_size=128, lr=None, momentum=None)
    parser.set_defaults(strategy="elastic-gossip")  # for Downpour: strategy="downpour"
    command_line.add_image_options(parser, validation=8800, models=("mlp",))
    args = command_line.parse(parser, default_to_strategy, make_strategy, share_gpus=True)

    pl.seed_everything(args.seed, verbose=False)
    model = Classifier(mlp(), args.lr, args.momentum, args.seed)
    data = MNIST(args)
    training.prepare_before_launch(data)

    logger = RankTensorBoardLogger(args.log_dir, name="mnist", version=args.run_id)  # one curve for each rank
    trainer = pl.Trainer(
        strategy=args.strategy_object,  # from make_strategy above
        accelerator=args.accelerator,
        devices=args.shared_gpus or args.devices,  # if ranks share GPUs, the strategy has `replicas_per_node`
        num_nodes=args.num_nodes,
        max_epochs=args.epochs,
        logger=logger,
        **training.shared_options(args, epoch_lines=True),  # GossipMonitor, ModelCheckpoint and the progress bar
    )
    trainer.fit(model, data, ckpt_path=training.checkpoint_to_resume(args, logger))
    training.evaluate_and_report(args, trainer, model, data)  # tests each replica and their average


if __name__ == "__main__":
    # The momentum of inactive ReLU units decays to denormal numbers: too small to move a weight, but slow on a CPU.
    torch.set_flush_denormal(True)
    try:
        main()
    finally:
        torch.set_flush_denormal(False)  # it also affects Python's floats in a caller that uses runpy
