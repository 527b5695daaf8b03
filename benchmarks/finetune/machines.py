"""Fine-tune a pretrained language model on machines behind slow links, and compare step times and losses.

    sudo python -m benchmarks.finetune.machines          # distilgpt2, all weights, two machines, 100 Mbit/s
    python -m benchmarks.finetune.machines --table       # print existing results, and draw them

Each machine is a network namespace with one rank, so the program needs Linux, root and iproute2. A rank has one model
for each scheme. They take turns, one period at a time, and each has a clock that runs in its turns only.
"""

from __future__ import annotations

import argparse
import copy
import multiprocessing
import os
import time
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
import torch.distributed as dist
from pretrained import load, logits
from tensor_data import Labelled
from token_data import windows
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoTokenizer

from benchmarks import RESULTS
from benchmarks.shared.namespaces import ENVIRONMENT, INTERFACE, Network, exiting
from benchmarks.shared.options import at_least, make_parser
from benchmarks.shared.plots import COLOURS, Figure, draw, new_figure
from benchmarks.shared.quartiles import in_words
from benchmarks.shared.ranks import environment, watch
from benchmarks.shared.rows import Row, find, read, write
from benchmarks.shared.tables import show
from benchmarks.shared.workloads import loss
from lightning_gossip import DiLoCo

FILE, PICTURE = "finetune_machines.csv", "finetune_machines.png"
PORT = 29500
PERIOD = 15
HELD_OUT = 32
"""Windows on which the loss is measured."""
TITLES = {"none": "one machine alone", "diloco": "DiLoCo", "ddp": "DDP"}


class Training:
    """One scheme's model and optimizer on this rank."""

    def __init__(self, name: str, model: Any, data: Labelled, args: argparse.Namespace) -> None:
        self.model = copy.deepcopy(model)
        self.replicas = DiLoCo(self.model, PERIOD) if name == "diloco" else None
        self._network = DistributedDataParallel(self.model) if name == "ddp" else self.model
        self._optimizer = torch.optim.AdamW(self.model.parameters(), args.lr, (0.9, 0.95), weight_decay=0, fused=True)
        order = torch.randperm(len(data.labels), generator=torch.Generator().manual_seed(0))
        self._batches = (data.part(some) for some in order[dist.get_rank() :: args.machines].split(args.batch_size))

    def turn(self, steps: int) -> dict[str, float]:
        """Train; return the time of the slowest rank, and the bytes that left this machine."""
        dist.barrier()
        start, sent = time.perf_counter(), _sent()
        for _ in range(steps):
            inputs, labels = next(self._batches)
            with self.replicas.step() if self.replicas else nullcontext():
                loss(logits(self._network, inputs), labels).backward()
                self._optimizer.step()
                self._optimizer.zero_grad()
        dist.barrier()
        return {"step_ms": 1e3 * (time.perf_counter() - start) / steps, "sent_mb": (_sent() - sent) / steps / 1e6}


def _sent() -> int:
    return psutil.net_io_counters(pernic=True)[INTERFACE].bytes_sent


@torch.no_grad()
def held_out_loss(model: Any, held_out: Labelled) -> float:
    """Return the mean over ranks of each one's loss on its part of the windows, which sends no parameters."""
    inputs, labels = (part[dist.get_rank() :: dist.get_world_size()] for part in held_out)
    dist.all_reduce(total := loss(logits(model, inputs), labels))
    return float(total) / dist.get_world_size()


def train(rank: int, network: Network, model: Any, sets: tuple[Labelled, Labelled], args: argparse.Namespace) -> None:
    """Train as one rank, in a forked process."""
    network.enter(rank)
    os.environ |= ENVIRONMENT | environment(rank, args.machines, 1, network.address(0), PORT)
    dist.init_process_group("gloo", timeout=timedelta(minutes=10))
    trainings = {name: Training(name, model, sets[0], args) for name in TITLES}
    pretrained, rows = held_out_loss(model, sets[1]), []
    for round_ in range(args.rounds):
        # the order alternates, so that a drift of the host's speed favours neither
        for name in ("diloco", "none", "ddp") if round_ % 2 else TITLES:
            steps = args.ddp_steps if name == "ddp" else PERIOD
            row = {"setup": name, "round": round_, "steps": steps} | trainings[name].turn(steps)
            rows.append(row | {"loss": held_out_loss(trainings[name].model, sets[1]), "pretrained": pretrained})
            if rank == 0:
                write(args.out / FILE, list(rows[0]), rows, digits=5)
                print(f"round {round_ + 1}, {TITLES[name]}: loss {rows[-1]['loss']:.3f}", flush=True)
    trainings["diloco"].replicas.close()
    dist.destroy_process_group()


def supervise(args: argparse.Namespace) -> None:
    """Train on all machines.

    Raises:
        RuntimeError: if a rank failed.
        NetworkUnavailable: if namespaces cannot be created.
    """
    torch.set_num_threads(1)
    sets = windows(AutoTokenizer.from_pretrained(args.model), args.context, None, 2**21, HELD_OUT)
    model, fork = load(args.model), multiprocessing.get_context("fork")
    with Network(args.machines) as network:
        network.set_rate(args.mbit)
        ranks = [fork.Process(target=train, args=(rank, network, model, sets, args)) for rank in range(args.machines)]
        for process in ranks:
            process.start()
        watch(lambda: [process.exitcode for process in ranks], 60 * args.minutes)


def column(rows: list[Row], name: str, key: str) -> np.ndarray:
    """Return the values of a scheme in all complete rounds."""
    return np.array([float(row[key]) for row in find(rows, {"setup": name})])[: len(rows) // len(TITLES)]


def table(rows: list[Row]) -> None:
    """Print step times, also relative to those without communication in the same round, and bytes."""
    shown = []
    for name, title in TITLES.items():
        times, sent = column(rows, name, "step_ms"), column(rows, name, "sent_mb").mean()
        relative = in_words(times / column(rows, "none", "step_ms"))
        shown.append((title, in_words(times / 1e3, ".2f"), relative, f"{sent:.2f}"))
    show("fine-tuning on machines", ("scheme", "s a step", "to one machine", "MB sent a step"), shown)


def figure(rows: list[Row]) -> Figure:
    """Return the held-out loss against minutes of training."""
    made = new_figure(6.4, 3.4)
    axes = made.subplots()
    for (name, title), colour in zip(TITLES.items(), COLOURS, strict=False):
        steps = column(rows, name, "steps")
        minutes = np.cumsum(steps * column(rows, name, "step_ms")) / 60e3
        losses = [float(rows[0]["pretrained"]), *column(rows, name, "loss")]
        axes.plot([0, *minutes], losses, "o-", color=colour, label=f"{title}, {steps.sum():.0f} steps")
    axes.set(xlabel="minutes of training", ylabel="held-out loss (nats a token)")
    axes.legend()
    return made


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--model", default="distilbert/distilgpt2", help="a causal language model of Hugging Face")
    add("--machines", type=at_least(2), default=2, help="number of them, each with one rank")
    add("--mbit", type=float, default=100, help="rate of each machine's link, each way")
    add("--rounds", type=at_least(1), default=4, help="turns of each scheme")
    add("--ddp-steps", type=at_least(1), default=2, help=f"steps of DDP in a turn; the others make {PERIOD}")
    add("--lr", type=float, default=2e-4, help="constant learning rate")
    add("--batch-size", type=at_least(1), default=8, help="sequences per step on each machine")
    add("--context", type=at_least(1), default=32, help="tokens of a sequence")
    add("--minutes", type=float, default=60, help="time limit")
    add("--out", type=Path, default=RESULTS, help="folder of the results, which a training replaces")
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    if not args.table:
        with exiting():
            supervise(args)
    if len(rows := read(args.out / FILE)) < len(TITLES):
        parser.error(f"{args.out / FILE} has no complete round")
    table(rows)
    draw({args.out / PICTURE: lambda: figure(rows)})


if __name__ == "__main__":
    main()
