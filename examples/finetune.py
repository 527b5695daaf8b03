"""Fine-tune a pretrained language model with LocalSGD, and save it for `transformers` and `peft`.

python examples/finetune.py                                # LoRA on Tiny Shakespeare
python examples/finetune.py --data-dir ~/notes --model openai-community/gpt2
python examples/finetune.py --lora 0                       # full fine-tuning

For two nodes, run `lightning-gossip run --nnodes 2 examples/finetune.py --period auto` on the first one. Faster nodes
then take more batches, updates are quantized to 4 bits, and the sync interval adapts to the bandwidth. To resume after
a node failure, start the run again from any surviving node and add `--ckpt-path last`.

At the end, the script prints the held-out loss before and after fine-tuning, in nats per token. The optimizer is AdamW
with warm-up and cosine decay, and --momentum is its beta1. --lr defaults to 4e-3 for LoRA, and to 2e-4 with --lora 0.
"""

import argparse
import warnings
from typing import Any

import lightning.pytorch as pl
import torch
from common.command_line import make_parser, parse
from common.pretrained import FineTuned, load, logits, with_adapters
from common.tensor_data import TensorLoader
from common.text_data import DEFAULT_TEXT, add_text_options
from common.token_data import TokenData
from common.training import check_text, end_with, print_rows, train_and_test
from torch.nn.functional import cross_entropy
from transformers import AutoTokenizer


def fill_in(args: argparse.Namespace) -> None:
    """Set the default text and learning rate; raise ``ValueError`` for invalid options."""
    for name, least in (("lora", 0), ("context", 1), ("text-bytes", 1)):
        if (value := getattr(args, name.replace("-", "_"))) < least:
            raise ValueError(f"--{name} must be at least {least}, got {value}")
    if args.non_iid is not None:
        raise ValueError("--dirichlet distributes classes, and text has none")
    args.data_dir = args.data_dir or DEFAULT_TEXT
    if args.lr is None:
        args.lr = 4e-3 if args.lora else 2e-4


@torch.no_grad()
def held_out_loss(model: Any, held_out: TensorLoader) -> float:
    """Return the mean loss of the next tokens."""
    losses = [
        cross_entropy(logits(model, some).flatten(0, 1), after.flatten(), reduction="sum") for some, after in held_out
    ]
    return float(sum(losses)) / held_out.data.labels.numel()


def main() -> None:
    parser = make_parser(__doc__, strategy="local-sgd", devices=2, epochs=1, batch_size=16, lr=None)
    parser.set_defaults(period=15, wire_dtype="int4", outer_warmup=300)
    add = parser.add_argument_group("this example").add_argument
    add(
        "--model",
        default="distilbert/distilgpt2",
        help="Hugging Face model ID or local folder of a causal language model",
    )
    add("--lora", type=int, default=8, metavar="RANK", help="LoRA rank; 0 fine-tunes all weights")
    add("--context", type=int, default=128, help="sequence length in tokens")
    add_text_options(parser, text_bytes=2**19)
    args = parse(parser, fill_in)
    pl.seed_everything(args.seed, verbose=False)
    try:
        tokenizer = AutoTokenizer.from_pretrained(args.model)
        data = TokenData(args, tokenizer)
        check_text(data)
        pretrained = load(args.model)
    except (OSError, ValueError) as error:  # no such model, or none that predicts the next token
        end_with(error)
    warnings.filterwarnings("ignore", r"Found \d+ module\(s\) in eval mode")  # that keeps dropout off
    module = FineTuned(with_adapters(pretrained, args.lora), args.lr, args.momentum)
    if (run := train_and_test(args, "finetune", module, data, metric="held_out_loss")) is None:
        return
    folder = run / "model"
    module.network.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    rows = [
        (f"{when}: {name}", f"{held_out_loss(load(name), data.test_dataloader()):.4f}")
        for when, name in (("before", args.model), ("after", str(folder)))
    ]
    print_rows(("model", "held out loss"), rows)


if __name__ == "__main__":
    main()
