"""Train AlexNet on CIFAR-10 with gossip or a parameter server.

python examples/cifar10.py --devices 4
python examples/cifar10.py --devices 4 --strategy downpour

AlexNet trains for 20 epochs with plain SGD, as in the DistBelief project. The learning rate starts at 0.1, and the
plateau schedule divides it by 10, down to 0.001, when a replica's validation loss has not fallen for two epochs.
With --reduction sum, Downpour's server sums the workers' updates, and the rate is divided by --n-push.

--model preact_resnet18 trains as in arXiv:1812.02407: 50 epochs with Nesterov momentum 0.9, and random crops and flips
(the thesis also augments the validation images). The milestones schedule halves its 0.01 at epochs 15, 30 and 40.
With --width 8 --channels-last, it is small enough for a CPU.
"""

import argparse
from functools import partial
from typing import Any

import lightning.pytorch as pl
import torch
from common import command_line, data_shards, image_data, models, tensor_data, training
from lightning.pytorch.strategies import DDPStrategy, Strategy
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import MultiStepLR, ReduceLROnPlateau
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

SCHEDULES = {
    "constant": None,
    "milestones": partial(MultiStepLR, milestones=[15, 30, 40], gamma=0.5),
    "plateau": partial(ReduceLROnPlateau, factor=0.1, patience=1, min_lr=1e-3),
}


def alexnet() -> nn.Sequential:
    """Return the default network: the DistBelief project's AlexNet for 32×32 images, with 2.5 million parameters."""
    network = nn.Sequential(
        models.Normalize(mean=(0.5,) * 3, std=(0.5,) * 3),
        nn.Conv2d(3, 64, 11, stride=4, padding=5), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(64, 192, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(192, 384, 3, padding=1), nn.ReLU(),
        nn.Conv2d(384, 256, 3, padding=1), nn.ReLU(),
        nn.Conv2d(256, 256, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(256, 10),
    )  # fmt: skip
    return models.kaiming(network)  # from torch's initial weights, plain SGD stays near chance for an epoch


MODELS = {"alexnet": alexnet, "preact_resnet18": models.preact_resnet18}


def make_schedule(name: str) -> Any:
    """Return a function that creates an optimizer's scheduler, or None for a constant learning rate."""
    return SCHEDULES[name]


class Classifier(pl.LightningModule):
    """Trains ``network`` with cross-entropy and SGD. Nothing in it depends on the strategy."""

    def __init__(
        self, network: nn.Module, lr: float, momentum: float, seed: int, augment: Any = False, schedule: Any = None
    ) -> None:
        super().__init__()
        self.network = network
        self.lr = lr
        self.momentum = momentum
        self.seed = seed
        self.augment = augment
        self.schedule = schedule

    def training_step(self, batch: tuple[Tensor, Tensor], batch_idx: int) -> Tensor:
        if batch_idx == 0:  # each rank draws its own crops and flips, and a resumed run draws the same
            torch.manual_seed(data_shards.mixed_seed(self.seed, self.current_epoch, self.global_rank, "training"))
        inputs, labels = batch
        if self.augment:  # True, or a function of a batch's inputs
            inputs = self.augment(inputs) if callable(self.augment) else models.crop_and_flip(inputs)
        loss = cross_entropy(self.network(inputs), labels)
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


class CIFAR10(pl.LightningDataModule):
    """Color images in 10 classes: 50,000 for training, less --validation held-out ones, and 10,000 for testing."""

    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__()
        self.args = args
        self.source = image_data.SOURCES["cifar10"]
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


def default_to_model(args: argparse.Namespace) -> None:
    """Fill in the options that were left out."""
    width = getattr(args, "width", None)
    if width is not None and (width < 1 or args.model != "preact_resnet18"):
        raise ValueError(f"--width must be at least 1 and needs preact_resnet18, got {width} for {args.model}")
    lr = command_line.downpour_lr(0.1, args.n_push) if command_line.sums_updates(args) else 0.1
    defaults = {
        "alexnet": {"lr": lr, "momentum": 0.0, "epochs": 20, "schedule": "plateau", "augment": False},
        "preact_resnet18": {"lr": 0.01, "momentum": 0.9, "epochs": 50, "schedule": "milestones", "augment": True},
    }
    vars(args).update({name: value for name, value in defaults[args.model].items() if getattr(args, name) is None})


def main() -> None:
    parser = command_line.make_parser(__doc__, batch_size=128, lr=None, momentum=None, epochs=None)
    parser.set_defaults(strategy="elastic-gossip")  # for Downpour: strategy="downpour"
    add = command_line.add_image_options(parser, validation=5200, models=tuple(MODELS)).add_argument
    add("--schedule", choices=SCHEDULES, help="learning rate schedule; None: the model's, as described above")
    add("--augment", action=argparse.BooleanOptionalAction, help="random crops and flips of the training images")
    add("--width", type=int, help="channels of the ResNet's first stage; None: 64")
    add("--channels-last", action="store_true", help="use torch.channels_last, which speeds up convolutions")
    args = command_line.parse(parser, default_to_model, make_strategy, share_gpus=True)

    pl.seed_everything(args.seed, verbose=False)
    network = MODELS[args.model]() if args.width is None else models.preact_resnet18(args.width)
    if args.channels_last:
        network.to(memory_format=torch.channels_last)
    model = Classifier(network, args.lr, args.momentum, args.seed, args.augment, make_schedule(args.schedule))
    data = CIFAR10(args)
    training.prepare_before_launch(data)

    logger = RankTensorBoardLogger(args.log_dir, name="cifar10", version=args.run_id)  # one curve for each rank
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
    main()
