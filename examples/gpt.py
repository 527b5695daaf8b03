"""Train a byte-level GPT from scratch, with infrequent communication between the replicas.

python examples/gpt.py --devices 4 --strategy diloco --outer-lr 0.7 --outer-momentum 0.9 --outer-warmup 0 --momentum 0.5
python examples/gpt.py --devices 4 --strategy elastic-gossip --outer-lr 0.7 --outer-momentum 0.9 --momentum 0.5
python examples/gpt.py --devices 4 --strategy local-sgd --data-dir ~/books --model micro

Long sync intervals work best once the model is partly trained. Train the first epoch with all-reduce, then switch:

python examples/gpt.py --devices 4 --strategy all-reduce --run-id text
python examples/gpt.py --devices 4 --strategy diloco --run-id text --resume --epochs 3

The dataset is Tiny Shakespeare unless you pass --data-dir. Losses are in nats per byte. The optimizer is AdamW with
warm-up and cosine decay, and --momentum is its beta1. With --outer-momentum 0.9, use 0.5 instead of 0.9.
"""

import argparse

import lightning.pytorch as pl
from common.command_line import make_parser, parse
from common.language_model import SIZES, LanguageModel
from common.text_data import DEFAULT_TEXT, TextData, add_text_options
from common.training import check_text, train_and_test


def fill_in(args: argparse.Namespace) -> None:
    """Set the default text and learning rate; raise ``ValueError`` for options that do not apply to text."""
    args.data_dir = args.data_dir or DEFAULT_TEXT
    args.lr = SIZES[args.model].lr if args.lr is None else args.lr
    if args.non_iid is not None:
        raise ValueError(
            "--dirichlet distributes classes, and text has none. Use --data-shares contiguous for non-IID shards"
        )
    if args.text_bytes is not None and args.text_bytes < 1:
        raise ValueError(f"--text-bytes must be at least 1, got {args.text_bytes}")


def main() -> None:
    parser = make_parser(__doc__, epochs=1, batch_size=64, lr=None, period=25)
    add = parser.add_argument_group("this example").add_argument
    add("--model", choices=tuple(SIZES), default="nano", help="0.17, 0.84, 4.9 or 32 million parameters")
    add_text_options(parser, text_bytes=4 * 2**20)
    args = parse(parser, fill_in, share_gpus=True)
    pl.seed_everything(args.seed, verbose=False)
    size = SIZES[args.model]
    data = TextData(args, size.context)
    check_text(data)
    model = LanguageModel(size, args.lr, args.momentum)
    train_and_test(args, "gpt", model, data, metric="test_loss")


if __name__ == "__main__":
    main()
