"""Compare the loss after fine-tuning pretrained models with rare exchanges, with all replicas in one process.

    python -m benchmarks.finetune --schemes ddp,local-sgd:10 --lrs 1e-3,2e-3 --results-dir logs/results  # LoRA on text
    python -m benchmarks.finetune --schemes diloco:10:0.7:0.9 --ranks 2,4 --seeds 0,1,2 --results-dir logs/results
    python -m benchmarks.finetune --lora 0 --schemes ddp,alone,end --lrs 2e-4 --results-dir logs/results  # all weights
    python -m benchmarks.finetune --table  # print existing results

Replicas exchange by the package's own rules and schedules. Existing rows are not computed again.
"""

from __future__ import annotations

import argparse
import itertools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks import RESULTS
from benchmarks.shared.options import at_least, listed, make_parser
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import Row, find, read
from benchmarks.shared.tables import show
from benchmarks.text.simulated import Job, Run, against_ddp, train_all
from lightning_gossip.rules.outer import OuterStep

FILE = "finetune.csv"
SHOWN = ("model", "lora", "steps", "ranks", "scheme", "wire", "delay", "warmup", "momentum", "lr")
SAME = ("task", "model", "lora", "steps", "seed")
"""Columns in which a run must agree with DDP's for a comparison."""
SCHEMES = {
    "ddp": "",
    "alone": "",
    "end": "",
    "local-sgd": "PERIOD",
    "gossip": "PERIOD",
    "diloco": "PERIOD:OUTER_LR:OUTER_MOMENTUM",
}
"""Arguments of the schemes. Alone: one replica, with its shard of the data; end: one mean, after the last update."""


def scheme(text: str) -> str:
    """Check a scheme with its arguments: an argument type."""
    name, *given = text.split(":")
    if name not in SCHEMES or len(given) != len(SCHEMES[name].split(":")) * bool(SCHEMES[name]):
        allowed = ", ".join(f"{name}:{wanted}".rstrip(":") for name, wanted in SCHEMES.items())
        raise argparse.ArgumentTypeError(f"{text!r} is none of {allowed}")
    if given:
        at_least(2)(given[0])
        OuterStep(*map(float, given[1:]))
    return text


def run_of(row: dict[str, Any]) -> Run:
    """Return the run that the columns of a row describe."""
    name, *given = row["scheme"].split(":")
    outer = OuterStep(*map(float, given[1:]))
    return Run(
        **{key: row[key] for key in ("model", "wire", "ranks", "steps", "delay", "lr", "momentum", "seed")},
        optimizer="adamw",
        peers={"alone": "alone", "gossip": "matching"}.get(name, "all"),
        rounds="even",
        period=int(given[0]) if given else 1 if name == "ddp" else row["steps"] + 1,
        outer_lr=outer.lr,
        outer_momentum=outer.momentum,
        outer_warmup=row["warmup"],
        after=0,
        final_lr=0.0,
    )


def jobs(args: argparse.Namespace) -> Iterator[Job]:
    """Yield the runs that the options describe, each after the columns that identify it."""
    options = args.seeds, args.ranks, args.momenta, args.lrs, args.schemes
    for seed, ranks, momentum, lr, name in itertools.product(*options):
        columns = {"task": "text", "model": args.model, "lora": args.lora, "steps": args.steps, "scheme": name}
        has_rounds = name.startswith(("local-sgd", "diloco"))
        columns |= {"wire": args.wire, "delay": args.delay} if has_rounds else {"wire": "float32", "delay": 0}
        columns |= {"warmup": args.outer_warmup if name.startswith("diloco") else 0}
        columns |= {"ranks": ranks, "momentum": momentum, "lr": lr, "seed": seed}
        yield columns, run_of(columns)


def table(rows: list[Row]) -> None:
    """Print the mean loss over seeds, and relative to DDP's lowest with the same seed."""
    ddp = find(rows, {"scheme": "ddp"})
    groups: dict[tuple[str, ...], list[Row]] = {}
    for row in rows:
        key = tuple(row[name] for name in SHOWN)
        groups.setdefault(key, []).append(row)
    shown = []
    for key, some in sorted(groups.items(), key=lambda group: (*group[0][:-1], float(group[0][-1]))):
        shown.append([*key, *against_ddp(some, ddp, SAME)])
    head = (*SHOWN, "seeds", "loss", "to DDP's")
    show("fine-tuning, all replicas in one process", head, shown)


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--model", default="distilbert/distilgpt2", help="a causal language model of Hugging Face")
    add("--lora", type=at_least(0), default=8, help="rank of the adapters; 0 trains all weights")
    add("--steps", type=at_least(0), default=100, help="number of updates; 0 measures the pretrained model")
    add("--schemes", type=listed(scheme), default=["ddp"], help="some of " + ", ".join(SCHEMES))
    add("--wire", choices=("float32", "int8", "int4"), default="float32", help="transfers of LocalSGD and DiLoCo")
    add("--delay", type=at_least(0), default=0, help="updates until a round of LocalSGD and DiLoCo is applied")
    add("--outer-warmup", type=at_least(0), default=0, help="updates in which DiLoCo's outer momentum rises")
    add("--lrs", type=listed(float), default=[2e-3], help="learning rates of the replicas")
    add("--momenta", type=listed(float), default=[0.9], help="AdamW's beta1 in the replicas")
    add("--ranks", type=listed(at_least(1)), default=[2], help="numbers of replicas")
    add("--seeds", type=listed(int), default=[0], help="seeds of the order of the data, and of new weights")
    add("--processes", type=at_least(1), default=os.cpu_count(), help="runs at a time")
    add("--out", type=Path, default=RESULTS, help="folder of the results")
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    file = args.out / FILE
    existing = read(file)
    missing = {str(job): job for job in jobs(args) if not find(existing, job[0])}
    if missing and not args.table:
        from benchmarks.text.pretrained import FineTuning  # its libraries take seconds to import

        train_all(missing.values(), FineTuning(args.model, args.lora), file, args.processes)
    table(read(file))
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
