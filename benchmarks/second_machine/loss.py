"""The same loss: how much sooner do two nodes fine-tune a pretrained model to it than the faster one alone?

    sudo python -m benchmarks.second_machine.loss --results-dir logs/results  # three seeds, four learning rates
    python -m benchmarks.second_machine.loss --table  # print existing results

Each training has its own cosine schedule. One node alone trains for several lengths, between which its time to a
loss is interpolated. Its losses do not depend on the clock, so only the set-up "clock" sleeps, and gives its step time.

"far:10" has a round trip of 40 ms, and a bandwidth at which sending the 4-bit model takes 10 steps. "far-auto:…" adds
``wire_dtype="auto"``. Pass ``--step 0.13`` for the "far" set-ups to compare with their stored rows.
"""

import argparse
import copy
from collections.abc import Sequence
from functools import partial
from statistics import fmean, mode
from typing import Any

import lightning.pytorch as pl
import torch
from common.pretrained import FineTuned, load, logits
from common.tensor_data import Labelled, TensorLoader
from common.token_data import windows
from torch.utils.data import DataLoader, TensorDataset
from transformers import AutoTokenizer

from benchmarks import RESULTS
from benchmarks.second_machine.nodes import Link, Paced, on_nodes, timed_fit
from benchmarks.second_machine.ratios import sooner
from benchmarks.shared.models import keep_tokens
from benchmarks.shared.namespaces import exiting
from benchmarks.shared.options import at_least, listed, make_parser, one_of
from benchmarks.shared.results_dir import add_results_options, report_if_all_skipped
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import median_and_range, show
from benchmarks.shared.workloads import loss

FILE = RESULTS / "second_machine_loss.csv"
PAIRS = {"far-auto:50": (1, 50), "far-auto:200": (1, 200), "far:50": (1, 50), "far:200": (1, 200)}
PAIRS |= {"far-auto:10": (1, 10), "far:10": (1, 10), "far-auto-elastic:50": (1, 50)}
PAIRS |= {"far:1": (1, 1), "far-slower:1": (3, 1)}
PAIRS |= {"equal:1": (1, 1), "equal:10": (1, 10), "slower:1": (3, 1), "slower:10": (3, 10)}
"""How many times slower the second node is, and how many steps of the first one a transfer takes; by importance.

"far" has a round trip of 40 ms. "auto" has that ``wire_dtype`` instead of 4 bits, and "elastic" has ``min_replicas``.
"""

ROUND_TRIP_MS = 40

LENGTHS = (1, 1.4, 2)
"""Steps of one node alone, relative to those of the first node of two."""

BATCH, CONTEXT, HELD_OUT = 4, 32, 512
BITS = 4.25
"""On the wire for each weight: four, and its part of the scale of a block."""


class PacedFineTuning(Paced, FineTuned):
    """Trains all weights, with steps of a given time, and notes the code of each round: m, or 0 for 4 bits."""

    codes: Sequence[int] = ()

    def on_train_end(self) -> None:
        if (exchange := getattr(self.trainer.strategy, "exchange", None)) is not None:
            self.codes = [entry.get("code", 0) for entry in exchange.record]


def prepare(name: str) -> tuple[Any, Labelled, Labelled]:
    """Return the model with only the tokens of the text, the training windows, and the held-out ones.

    Both are drawn from the same files: on other files, the loss soon stops falling, and tells no lengths apart.
    """
    text, _ = windows(AutoTokenizer.from_pretrained(name), CONTEXT, None, 2**19 + 2**17, 1)
    used = torch.cat(text).unique()
    keep_tokens(model := load(name), used)
    text = Labelled(*(torch.searchsorted(used, part.contiguous()) for part in text))
    order = torch.randperm(len(text.labels), generator=torch.Generator().manual_seed(0))
    return model, text.part(order[HELD_OUT:]), text.part(order[:HELD_OUT])


def fit(task: Any, batches: int, lr: float, seed: int, options: dict[str, Any], seconds: float) -> dict[str, Any]:
    """Train one rank for one epoch of ``batches`` batches."""
    model, train, held_out = task
    if batches * BATCH > len(train.labels):
        raise ValueError(f"the text has {len(train.labels) // BATCH} batches, not {batches}: lower --steps")
    pl.seed_everything(seed, verbose=False)
    data = TensorDataset(*train.part(torch.randperm(len(train.labels))[: batches * BATCH]))
    module = PacedFineTuning(copy.deepcopy(model), lr, beta=0.9)
    module.seconds = seconds
    trainer = pl.Trainer(max_epochs=1, enable_checkpointing=False, gradient_clip_val=1.0, **options)
    seconds = timed_fit(trainer, module, DataLoader(data, BATCH, shuffle=True))
    with torch.no_grad():
        losses = [float(loss(logits(module.network, x), y)) for x, y in TensorLoader(held_out, 32)]
    return {"seconds": seconds, "loss": fmean(losses), "code": mode(module.codes) if module.codes else None}


def link_of(setup: str, mbit: float) -> Link:
    """Return the link of a set-up. The usual bucket would let a whole part of this small model pass at once."""
    burst = round(min(max(mbit * 1e6 / 8 * 0.025, 3_200), 16_000))  # 25 ms of the link, and at least two packets
    return Link(mbit, ROUND_TRIP_MS, burst=burst) if setup.startswith("far") else Link(mbit)


def measure(args: argparse.Namespace) -> None:
    """Append the rows that are missing."""
    torch.set_num_threads(1)
    task = prepare(args.model)
    megabits = sum(p.numel() for p in task[0].parameters()) * BITS / 1e6
    for seed in args.seeds:
        trainings = [("clock", args.steps, args.lrs[0], [args.step], 0.0)]
        for lr in args.lrs:
            trainings += [("alone", round(length * args.steps), lr, [0.0], 0.0) for length in LENGTHS]
            for name, (slower, transfer) in PAIRS.items():
                batches, steps = round(args.steps * (1 + 1 / slower)), [args.step, slower * args.step]
                trainings.append((name, batches, lr, steps, megabits / (transfer * args.step)))
        for setup, batches, lr, steps, mbit in trainings:
            key = {"setup": setup, "seed": seed} | ({} if setup == "clock" else {"batches": batches, "lr": lr})
            key |= {"step": args.step} if setup == "clock" else {}
            if setup in args.setups and not find(read(args.out), key):
                # the hook that paces the steps would keep a slower node from taking fewer batches
                strategy = {"wire_dtype": "auto" if "auto" in setup else "int4", "load_balancing": True}
                train, link = partial(fit, task, batches, lr, seed), link_of(setup, mbit)
                result = on_nodes(train, steps, link, elastic="elastic" in setup, strategy=strategy)
                row = {"setup": setup, "seed": seed, "batches": batches, "lr": lr, "step": steps[0]} | result
                append(args.out, [row], 6)
                print(row, flush=True)


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add, setups = parser.add_argument, ["clock", "alone", *PAIRS]
    add("--model", default="EleutherAI/pythia-14m", help="a causal language model of Hugging Face")
    add("--setups", type=listed(one_of(setups)), default=setups, help="a pair is its second node and transfer")
    add("--seeds", type=listed(int), default=[0, 1, 2], help="seeds of the choice and order of the windows")
    add("--lrs", type=listed(float), default=[2.5e-5, 5e-5, 1e-4, 2e-4], help="highest learning rates")
    add("--steps", type=at_least(4), default=400, help="number of steps of the first of two nodes")
    add(
        "--step",
        type=float,
        default=0.1,
        help="seconds of its step; more than this processor needs, or it has no time for rounds",
    )
    add_results_options(parser, FILE)
    args = parser.parse_args()
    if not args.table:
        with exiting():
            measure(args)
    rows = read(args.out)
    if {"clock", "alone"} < {row["setup"] for row in rows}:
        cells = [(name, median_and_range(sooner(rows, name))) for name in PAIRS]
        show("the same loss", ("second node : steps of a transfer", "times sooner"), cells)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
