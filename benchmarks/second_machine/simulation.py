"""What should a slow link carry? The fine-tuning of the same loss, with all replicas in one process and time in steps.

    python -m benchmarks.second_machine.simulation          # a minute or two a case, on one core
    python -m benchmarks.second_machine.simulation --table  # print existing results

Rounds carry eighths of the model in turn, each as soon as the last has arrived, and after two steps at the earliest.
The end takes one more transfer of all weights. There is no latency. The codes are written here, without the package.
"""

from __future__ import annotations

import copy
import math
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from pretrained import logits
from tensor_data import TensorLoader
from torch import Tensor, nn

from benchmarks import RESULTS
from benchmarks.second_machine.loss import BATCH, BITS, prepare
from benchmarks.second_machine.ratios import sooner_in_steps
from benchmarks.shared.options import csv_file, listed, make_parser, one_of
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import show
from benchmarks.shared.workloads import loss

FILE = RESULTS / "second_machine_simulation.csv"
BLOCK, PARTS = 128, 8


@dataclass(frozen=True)
class Case:
    """A training.

    Attributes:
        batches: windows in a step of each machine.
        transfer: steps in which a machine's link carries all weights in 4 bits.
        m: the sign of the largest of so many differences is sent; 0 for all differences in 4 bits.
        steps: of each machine.
        lr: highest learning rate.
        model: its name.
        is_random: whether the weights start from random values.
        outer_lr: factor of the mean in a round.
        dtype: to which a replica is rounded after each change.
    """

    batches: tuple[int, ...] = (BATCH, BATCH)
    transfer: int = 0
    m: int = 0
    steps: int = 200
    lr: float = 1e-4
    model: str = "EleutherAI/pythia-14m"
    is_random: bool = False
    outer_lr: float = 1.0
    dtype: torch.dtype = torch.float32

    @property
    def cycle(self) -> float:
        """Steps in which all weights cross the link: signs go from each to all, 4 bits through an owner."""
        others = len(self.batches) - 1
        bits = others * (1.25 + math.log2(self.m)) / self.m if self.m else BITS * 2 * others / (others + 1)
        return self.transfer * bits / BITS


ALONE: dict[str, Any] = {"batches": (BATCH,), "lr": 5e-5}
LARGE: dict[str, Any] = {"model": "EleutherAI/pythia-70m", "lr": 5e-6}
RANDOM: dict[str, Any] = {"is_random": True, "lr": 1e-3}
NARROW: dict[str, Any] = {"dtype": torch.bfloat16, "lr": 2e-4}
CASES = {
    **{f"small:alone-{steps}": Case(steps=steps, **ALONE) for steps in (200, 400, 800)},
    "small:200": Case(transfer=200, m=16),
    "small:400": Case(transfer=400, m=32),
    "small:700": Case(transfer=700, m=64),
    "small:four": Case((BATCH,) * 4, transfer=50, m=8),
    "small:four-faster": Case((BATCH,) * 4, transfer=50, m=8, lr=2e-4),
    "small:four-longer": Case((BATCH,) * 4, transfer=50, m=8, outer_lr=1.5),
    "small:four-ddp": Case((4 * BATCH,)),
    "small:unequal": Case((BATCH, 1), transfer=200, m=16),
    **{f"large:alone-{steps}": Case(steps=steps, **ALONE | LARGE) for steps in (80, 160)},
    "large:200": Case(transfer=200, m=16, steps=80, **LARGE | {"lr": 2e-5}),
    **{f"random:alone-{steps}": Case(steps=steps, **ALONE | RANDOM) for steps in (200, 400)},
    "random:50": Case(transfer=50, m=1, **RANDOM),
    **{f"bfloat16:alone-{steps}": Case(steps=steps, **ALONE | NARROW) for steps in (200, 400)},
    "bfloat16:200": Case(transfer=200, m=16, **NARROW),
}
"""By name, which begins with that of the task."""

task_of = cache(prepare)


def in_four_bits(values: Tensor) -> Tensor:
    """Return what arrives of ``values`` (1-D, whole blocks) in 4 bits."""
    blocks = values.view(-1, BLOCK)
    scale = blocks.abs().amax(1, keepdim=True).clamp(min=1e-30) / 7
    return ((blocks / scale).round() * scale).flatten()


def as_signs(values: Tensor, m: int, is_weight: Tensor) -> Tensor:
    """Return what arrives of ``values`` (1-D, whole blocks) as the signs of the largest of each ``m``."""
    blocks, counts = values.view(-1, BLOCK, m), is_weight.view(-1, BLOCK, m)[:, :, :1].sum(1, keepdim=True)
    size, place = blocks.abs().max(2, keepdim=True)
    sent = torch.copysign(size.sum(1, keepdim=True) / counts, blocks.gather(2, place))
    return torch.zeros_like(blocks).scatter_(2, place, sent).flatten() * is_weight


def flattened(model: nn.Module, block: int) -> Tensor:
    """Let the parameters share one vector, in which each begins a block, and return it."""
    padded = [nn.functional.pad(p.detach().flatten(), (0, -p.numel() % block)) for p in model.parameters()]
    vector = torch.cat(padded)
    for p, place in zip(model.parameters(), vector.split(list(map(len, padded))), strict=True):
        p.data = place[: p.numel()].view_as(p)
    return vector


class Training:
    """The replicas of a case, and their global parameters."""

    def __init__(self, case: Case, seed: int) -> None:
        torch.manual_seed(seed)
        self.case, self.made, self.block = case, 0, BLOCK * max(1, case.m)
        start, self.text, self.held_out = copy.deepcopy(task_of(case.model))
        for name, p in start.named_parameters() if case.is_random else ():
            p.data.normal_(0, 0.02) if p.dim() > 1 else p.data.fill_(name.endswith("weight"))
        self.models = [copy.deepcopy(start).train() for _ in case.batches]
        self.replicas = [flattened(model, self.block) for model in self.models]
        self.optimizers = [
            torch.optim.AdamW(model.parameters(), case.lr, (0.9, 0.95), weight_decay=0.0, fused=True)
            for model in self.models
        ]
        self.order = torch.randperm(len(self.text.labels)).split(sum(case.batches))
        self.global_parameters = self.replicas[0].clone()
        self.is_weight = flattened(start, self.block).zero_()  # 0 in the padding
        for p in start.parameters():
            p.data.fill_(1)
        self.in_flight: list[tuple[Tensor, Tensor]] = []  # parts of the replicas, and their moves

    def step(self) -> None:
        """Make a step on each machine; then apply a round that has arrived, and begin the next."""
        case, share = self.case, self.made / self.case.steps
        lr = case.lr * min((self.made + 1) / (0.05 * case.steps), 0.5 + 0.5 * math.cos(math.pi * share))
        batches = self.order[self.made].split(case.batches)
        for model, optimizer, rows, replica in zip(self.models, self.optimizers, batches, self.replicas, strict=True):
            replica.copy_(replica.to(case.dtype))
            optimizer.param_groups[0]["lr"] = lr
            tokens, labels = self.text.part(rows)
            loss(logits(model, tokens), labels).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            replica.copy_(replica.to(case.dtype))
        self.made += 1
        number, rest = divmod(self.made, delay := max(2, math.ceil(case.cycle / PARTS)))
        if len(self.models) > 1 and not rest:
            for part, move in self.in_flight:
                part += move
            self.in_flight = self.round(number % PARTS) if self.made + delay <= case.steps else []

    def round(self, number: int) -> list[tuple[Tensor, Tensor]]:
        """Move an eighth of the global parameters; return that of each replica, with its move."""
        start, is_weight, *parts = (
            vector.view(-1, self.block).tensor_split(PARTS)[number].view(-1)
            for vector in (self.global_parameters, self.is_weight, *self.replicas)
        )
        mean, sent = self.exchange([part - start for part in parts], is_weight)
        start += mean.mul_(self.case.outer_lr)
        return [(part, mean - own) for part, own in zip(parts, sent, strict=True)]

    def exchange(self, differences: list[Tensor], is_weight: Tensor) -> tuple[Tensor, list[Tensor]]:
        """Return the mean that arrives, and what leaves each replica."""
        if not self.case.m:
            return in_four_bits(self.mean(list(map(in_four_bits, differences)))), differences
        sent = [as_signs(difference, self.case.m, is_weight) for difference in differences]
        return self.mean(sent), sent

    def mean(self, terms: list[Tensor]) -> Tensor:
        """Return the mean of a term of each machine, weighted by the root of its samples."""
        weights = [math.sqrt(batch) for batch in self.case.batches]
        return sum(weight / sum(weights) * term for weight, term in zip(weights, terms, strict=True))

    def consensus(self) -> Tensor:
        """Return the model that a validation gets, and that remains in the end."""
        if len(self.replicas) == 1:
            return self.replicas[0]
        differences = [own - self.global_parameters for own in self.replicas]
        return self.global_parameters + self.exchange(differences, self.is_weight)[0]

    @torch.no_grad()
    def loss_of(self, vector: Tensor) -> float:
        """Return the held-out loss of these parameters."""
        flattened(model := copy.deepcopy(self.models[0]).eval(), self.block).copy_(vector)
        return float(torch.stack([loss(logits(model, x), y) for x, y in TensorLoader(self.held_out, 32)]).mean())

    def result(self) -> dict[str, Any]:
        """Make the remaining steps; return the time of the whole training in steps, and its final loss."""
        while self.made < self.case.steps:
            self.step()
        return {"steps": self.case.steps + self.case.cycle, "loss": self.loss_of(self.consensus())}


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    parser.add_argument("--cases", type=listed(one_of(CASES)), default=list(CASES), help="a task and a training")
    parser.add_argument("--out", type=csv_file, default=FILE, help="existing rows are kept")
    parser.add_argument("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    torch.set_num_threads(1)
    for name in () if args.table else args.cases:
        if not find(read(args.out), {"case": name}):
            append(args.out, [row := {"case": name} | Training(CASES[name], seed=0).result()], 5)
            print(row, flush=True)
    rows = read(args.out)
    cells = [(*row.values(), f"{sooner_in_steps(rows, row['case']):.2f}") for row in rows]
    show("the same loss, in steps", ("case", "steps", "loss", "times sooner"), cells)


if __name__ == "__main__":
    main()
