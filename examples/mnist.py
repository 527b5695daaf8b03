"""Train an MLP on MNIST with replicas that gossip, with the settings of arXiv:1812.02407.

python examples/mnist.py --devices 4 --strategy elastic-gossip --probability 0.125 --peers uniform

The defaults are Nesterov momentum 0.99 and learning rate 0.001. Under downpour the server adds up the updates of all
workers, and the defaults are plain SGD and 0.1 divided by --n-push, as in the DistBelief project.
"""

from __future__ import annotations

import lightning.pytorch as pl
import torch
from common.classifier import Classifier
from common.command_line import add_image_options, make_parser, make_strategy, parse, sgd_by_strategy
from common.image_data import ImageData
from common.models import mlp
from common.training import checkpoint_to_resume, evaluate_and_report, prepare_before_launch, shared_options

from lightning_gossip import RankTensorBoardLogger

default_to_strategy = sgd_by_strategy(usual=(0.001, 0.99), downpour=(0.1, 0.0))


def main() -> None:
    parser = make_parser(__doc__, epochs=5, batch_size=128, lr=None, momentum=None)
    add_image_options(parser, validation=8800, models=("mlp",))
    args = parse(parser, default_to_strategy)
    pl.seed_everything(args.seed, verbose=False)
    model = Classifier(mlp(), args.lr, args.momentum, args.seed)
    data = ImageData(args, "mnist")
    prepare_before_launch(data)

    logger = RankTensorBoardLogger(args.log_dir, name="mnist", version=args.run_id)
    trainer = pl.Trainer(
        strategy=make_strategy(args),  # by default ElasticGossipStrategy(alpha=0.5, period=1, evaluate="replica")
        accelerator=args.accelerator,
        devices=args.devices,
        num_nodes=args.num_nodes,
        max_epochs=args.epochs,
        logger=logger,
        **shared_options(args, epoch_lines=True),  # GossipMonitor, ModelCheckpoint and the progress bar
    )
    trainer.fit(model, data, ckpt_path=checkpoint_to_resume(args, logger))
    evaluate_and_report(args, trainer, model, data)


if __name__ == "__main__":
    # The momentum of inactive ReLU units decays to denormal numbers: too small to move a weight, but slow on a CPU.
    torch.set_flush_denormal(True)
    try:
        main()
    finally:
        torch.set_flush_denormal(False)  # it also affects Python's floats in a caller that uses runpy
