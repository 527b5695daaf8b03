"""Measure the cost of an exchange per step, compared with Lightning's DDP and decent-dp, for ranks on one host.

    python -m benchmarks.exchange --results-dir logs/results  # all models at 2, 4 and 8 ranks
    # one model and number of ranks
    python -m benchmarks.exchange --models mlp --ranks 4 --rounds 30 --results-dir logs/results
    python -m benchmarks.exchange --setups '32' --results-dir logs/results  # outer steps, and their reference
    # and synchronous gossip with the same period
    python -m benchmarks.exchange --setups asynchronous --steps 64 --results-dir logs/results

All set-ups train the same model in alternating blocks of steps (`shared/side_by_side.py`). Each block is a row in
``results/exchange.csv``. Existing rounds of blocks are not measured again, so you can stop the script and continue
later.

The table shows the step time relative to the same loop without communication, its quartiles over the rounds, bytes per
step and rank, the additional peak memory in copies of the parameters, and how the training thread spends its time.

decent-dp (``pip install decent-dp==0.2.3``) replaces the optimizer and therefore cannot run under Lightning: like
torch's own DDP, it is compared with a plain loop. If it is not installed, the script prints a message and skips it.
"""

from __future__ import annotations

import argparse
import importlib.util
import sys
from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Any

import lightning.pytorch as pl
import torch
from common.command_line import Nobody
from lightning.pytorch.callbacks import Callback
from lightning.pytorch.strategies import DDPStrategy

from benchmarks import RESULTS
from benchmarks.exchange.plain_loop import DecentSetup, PlainDDPSetup
from benchmarks.exchange.summary import PARTS, print_table, summarize
from benchmarks.shared import machine
from benchmarks.shared.meters import InterfaceMeter, MemoryMeter, PartsMeter
from benchmarks.shared.options import at_least, csv_file, listed, make_parser, one_of
from benchmarks.shared.plain_loop import PlainSetup
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read, rounds_missing
from benchmarks.shared.side_by_side import LightningSetup, Plan, Setup, Values, run_rank
from benchmarks.shared.trainer import plain_diloco
from benchmarks.shared.workloads import TASKS
from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout
from lightning_gossip.rules.mixing import CHUNK, mix

TIMEOUT = timedelta(minutes=1)
WARM_UP = 8
"""Warm-up steps: the longest period, so that equally many exchanges begin and end in the measured steps."""
RARE = 32
"""Period of most set-ups with outer steps. Their blocks have two periods of warm-up, and then complete periods."""
MEASURED = (
    "step_ms", "step_max_ms", "cpu_ms", "helper_cpu_ms",
    "payload_mb", "network_mb", "peak_mb", "parameters_mb",
    *PARTS, "idle_us",
)  # fmt: skip
"""Columns with numbers; empty if a set-up does not have them."""


class MemoryTraffic(Callback):
    """Reads and writes as much memory as an exchange with one peer, but without the peer: a lower bound on one host.

    Each step takes a snapshot, and then mixes the replica with another snapshot, with the package's own functions.
    """

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self.parameters = dict(pl_module.named_parameters())
        layout = FlatLayout(self.parameters)
        self.own, self.other = (FlatBuffer.empty(layout, pl_module.device) for _ in range(2))
        self.other.pack(self.parameters)
        self.scratch = torch.empty(CHUNK)

    def on_train_batch_start(self, *args: Any) -> None:
        self.own.pack(self.parameters)

    def on_train_batch_end(self, *args: Any) -> None:
        for segment, own, other in zip(self.own.layout.segments, self.own.segments, self.other.segments, strict=True):
            targets = [self.parameters[name] for name in segment.names]
            mix(targets, own, [other], weight=0.5, scratch=self.scratch)


def gossip(
    name: str,
    callbacks: Sequence[type[Callback]] = (),
    reference: str = "none",
    whole: int | None = None,
    **arguments: Any,
) -> LightningSetup:
    """Return a set-up with elastic gossip."""

    def strategy(seed: int) -> ElasticGossipStrategy:
        return ElasticGossipStrategy(seed=seed, evaluate="replica", timeout=TIMEOUT, **arguments)

    return LightningSetup(name, strategy, reference, callbacks, whole)


def outer_steps() -> list[Setup]:
    """Return the set-ups with outer steps, after their reference with blocks of about equal length."""
    long: dict[str, Any] = {"reference": f"none, {RARE} steps", "whole": RARE}

    def diloco(name: str, period: int = RARE, **arguments: Any) -> LightningSetup:
        common: dict[str, Any] = {"period": period, "evaluate": "replica", "timeout": TIMEOUT}
        blocks = long | {"whole": RARE - RARE % period}
        return LightningSetup(name, lambda seed: plain_diloco(**common, **arguments), **blocks)

    return [
        gossip(f"none, {RARE} steps", peers=Nobody(), **long),
        gossip(f"none again, {RARE} steps", peers=Nobody(), **long),
        diloco(f"LocalSGD, period {RARE}", outer_lr=1.0, outer_momentum=0.0),
        diloco("DiLoCo, period 15, 4 bits", period=15, wire_dtype="int4", outer_warmup=300),
        diloco(f"DiLoCo, period {RARE}"),
        diloco(f"DiLoCo, period {RARE}, delay {RARE - 1}", delay=RARE - 1),
        diloco(f"DiLoCo, period {RARE}, fragments 4", fragments=4),
        gossip(f"outer step, period {RARE}", period=RARE, outer_lr=0.7, outer_momentum=0.9, **long),
    ]


def make_setups() -> dict[str, Setup]:
    """Return all set-ups by name; the first of the two without communication is the reference of the others."""
    setups: list[Setup] = [
        gossip("none", peers=Nobody()),
        gossip("none again", peers=Nobody()),
        gossip("memory traffic alone", [MemoryTraffic], peers=Nobody()),
        gossip("matching"),
        gossip("matching, p 1/8", probability=1 / 8),
        gossip("matching, members", min_replicas=1),
        gossip("matching, p 1/8, members", probability=1 / 8, min_replicas=1),
        gossip("uniform", peers="uniform"),
        gossip("uniform, p 1/8", peers="uniform", probability=1 / 8),
        gossip("matching, period 8", period=8),
        gossip("matching, period 8, delay 7", period=8, delay=7),
        gossip(
            "asynchronous, period 8", reference="matching, period 8", period=8, asynchronous=True, load_balancing=False
        ),
        gossip("matching, bfloat16", wire_dtype=torch.bfloat16),
        gossip("matching, 8 bits", wire_dtype="int8"),
        gossip("matching, 4 bits", wire_dtype="int4"),
        gossip("matching, TCP", shared_memory=False),
        gossip("uniform, TCP", peers="uniform", shared_memory=False),
        gossip("matching, bfloat16, TCP", wire_dtype=torch.bfloat16, shared_memory=False),
        *outer_steps(),
        LightningSetup("ddp", lambda seed: DDPStrategy(process_group_backend="gloo", timeout=TIMEOUT)),
        PlainSetup("plain none"),
        PlainDDPSetup("plain ddp", "plain none"),
        DecentSetup("decent-dp", "plain none"),
    ]
    return {setup.name: setup for setup in setups}


def measure(model: str, ranks: int, setups: dict[str, Setup], rounds: Iterable[int], args: argparse.Namespace) -> None:
    """Run the rounds and append one row per block to ``args.out``."""
    task = TASKS[model]
    parameters = task.bytes / 1e6

    plan = Plan(steps=args.steps, warm_up=WARM_UP, timeout=TIMEOUT)

    def report(setup: str, round_: int, values: Values) -> None:
        steps = setups[setup].plan(plan).steps
        key = {"model": model, "ranks": ranks, "setup": setup, "round": round_, "steps": steps}
        append(args.out, [key | dict.fromkeys(MEASURED, "") | {"parameters_mb": parameters} | values], digits=5)
        print(f"{model}, {ranks} ranks, round {round_}: {setup} {values['step_ms']:.1f} ms", flush=True)

    def rank() -> None:
        meters = [PartsMeter(), MemoryMeter(), InterfaceMeter(ranks)]
        run_rank(list(setups.values()), task.model(), task.batch(), rounds, report, plan, meters, args.seconds)

    args.out.parent.mkdir(parents=True, exist_ok=True)
    args.out.with_name(f"{args.out.stem}_machine.txt").write_text(f"{machine.in_words()}\n")
    run_ranks(ranks, rank, seconds=2 * args.seconds + 600, own_store=any("members" in name for name in setups))


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--models", type=listed(one_of(TASKS)), default=list(TASKS), help=f"some of {','.join(TASKS)}")
    add("--ranks", type=listed(at_least(2)), default=[2, 4, 8], help="for example 2,4,8")
    add("--setups", default=None, help="substrings of names, separated by ';'; the references always run")
    add("--rounds", type=int, default=20, help="rounds of blocks for each model and number of ranks")
    add("--steps", type=int, default=16, help="measured steps per block; a multiple of 8")
    add("--seconds", type=float, default=8 * 3600.0, help="time after which no new round starts; run again to continue")
    add("--out", type=csv_file, default=RESULTS / "exchange.csv", help="CSV file of the rows")
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without measuring")
    args = parser.parse_args()
    if args.steps < WARM_UP or args.steps % WARM_UP:
        parser.error(f"--steps must be a multiple of {WARM_UP}, got {args.steps}")
    setups = make_setups()
    if not (args.table or importlib.util.find_spec("decent_dp")):
        del setups["decent-dp"]
        print("decent-dp is not installed (pip install decent-dp==0.2.3): skipped", file=sys.stderr)
    if args.setups is not None:
        parts = args.setups.split(";")
        chosen = {name: s for name, s in setups.items() if any(part in name for part in parts)}
        references = {setup.reference for setup in chosen.values()}
        setups = {name: setup for name, setup in setups.items() if name in chosen or name in references}
    compared = {name: setup.reference for name, setup in setups.items()}
    for model in args.models:
        for ranks in args.ranks:
            cell = {"model": model, "ranks": ranks}
            missing = rounds_missing(find(read(args.out), cell), setups, args.rounds)
            if missing and not args.table:
                measure(model, ranks, setups, missing, args)
            if summaries := summarize(find(read(args.out), cell), compared):
                print_table(summaries)
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
