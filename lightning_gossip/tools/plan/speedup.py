"""Predicts the speedup of several nodes with ``period="auto"`` over the fastest one alone.

Each node takes batches at its own pace, and rounds overlap with training. The start sends nothing. A
validation, with the checkpoint and the end that follow it, waits for the last batch and for one transfer. The start
and each validation also wait for round trips.
"""

import csv
import math
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from lightning_gossip.arguments import check_integer, check_number
from lightning_gossip.compression.select import bits_sent
from lightning_gossip.rules.sync_interval import PARTS, code_for, seconds_between_rounds
from lightning_gossip.tools.plan.predict import Workload
from lightning_gossip.tools.plan.recommend import MAX_TRANSFER_STEPS, WIDTH, as_table, short, with_wire_dtype

WORTHWHILE = 1.05
"""Factor by which further nodes must reach the same loss sooner."""
START_TRIPS, VALIDATION_TRIPS = 39, 19
"""Round trips of the start, and of an epoch's end with a validation and a checkpoint; a test counts them."""
_ROUND_TRIPS = 7
"""Further ones in other threads, about: for the round before a validation, TCP's start, and the epoch's first batch."""
MOST_NODES = 4096
LEAST_ROUNDS = 4
"""With fewer rounds in the run, or transfers of more than ``MAX_TRANSFER_STEPS`` steps, no worth is estimated."""

# What a second node adds to the first one's steps, for the same loss. From fine-tuning a GPT of 0.1 M parameters for
# 600 steps, with two seeds, each side at its best learning rate.
_PERIODS = (15, 50)
_BY_PERIOD = (0.67, 0.5)  # of an equal node
_SPEEDS = (0.1, 1 / 3, 1.0)
_BY_SPEED = (0.0, 0.27, 1.0)  # factor for a slower one
_BY_OVERLAP = 0.67  # share of it that steps during a transfer lose
_ROUNDS = 12  # fewest rounds of those runs
# The same with signs, by the steps in which a node would send 4 bits to all others. The first two values fit
# the `far-auto` runs of benchmarks/results/second_machine_loss.csv, and the last one extends their line to zero.
_TRANSFERS = (50, 200, 550)
_BY_TRANSFER = (0.67, 0.47, 0.0)


@dataclass(frozen=True)
class Training:
    """The length of a run, and the nodes that could take part.

    Args:
        step_ms: duration of a step on each node, with the same batch size.
        steps: number of steps that one node alone would make.
        validations: number of validations, each with a checkpoint.
        validation_seconds: duration of one on the fastest node alone.

    Raises:
        ValueError: if a value is invalid.
    """

    step_ms: Sequence[float]
    steps: int
    validations: int = 1
    validation_seconds: float = 0.0

    def __post_init__(self) -> None:
        for ms in self.step_ms:
            check_number("step_ms", ms, low=1e-6, high=1e12)
        check_integer("steps", self.steps, low=1, high=10**15)
        check_integer("validations", self.validations, low=0, high=self.steps)
        check_number("validation_seconds", self.validation_seconds, low=0, high=1e12)


@dataclass(frozen=True)
class Speedup:
    """A run on the fastest nodes, compared with the fastest one alone.

    Args:
        nodes: how many take part.
        slowest_ms: duration of a step on the slowest of them.
        between: seconds from one round to the next.
        seconds: duration of the whole run.
        same_samples: how many times sooner they have trained the same samples.
        same_loss: how many times sooner they reach the same loss, an estimate; None if rounds are too rare for one.
        is_bound: whether ``same_loss`` is only an upper bound: the simulation had more rounds, or fewer nodes.
    """

    nodes: int
    slowest_ms: float
    between: float | None
    seconds: float
    same_samples: float = 1.0
    same_loss: float | None = 1.0
    is_bound: bool = False


def speedups(workload: Workload, training: Training) -> list[Speedup]:
    """Return the gain of the fastest node alone, of the fastest two, and so on; beyond eight, of a few numbers."""
    steps = [ms / 1e3 for ms in sorted(training.step_ms)]
    seconds = training.steps * steps[0] + training.validations * training.validation_seconds
    counts = [n for n in range(2, len(steps) + 1) if n <= 8 or n == len(steps) or n.bit_count() == 1]
    together = [
        _gain(replace(workload, ranks=n * workload.ranks_per_node), training, steps[:n], seconds) for n in counts
    ]
    return [Speedup(1, 1e3 * steps[0], None, seconds), *together]


def _gain(workload: Workload, training: Training, steps: Sequence[float], alone: float) -> Speedup:
    fastest = steps[0]
    slowest = steps[-1]
    transfer, own = workload.round_transfer, workload.round_work
    between = seconds_between_rounds(steps, transfer, own)
    ranks = workload.ranks
    # a node's ranks share its link, and each reaches the other nodes in place of all other ranks
    once = workload.hardware.transfer * workload.ranks_per_node * (len(steps) - 1) / (ranks - 1)
    code = code_for(ranks, workload.parameters, once / (8 * workload.payload), fastest, own)
    if has_signs := workload.wire_dtype == "auto" and code:
        transfer = once * bits_sent(code, ranks) / bits_sent(0, 2) + 2 * workload.hardware.latency
        between = PARTS * seconds_between_rounds(steps, transfer, own, PARTS)
    stepping = training.steps * fastest * (1 + own / between)  # the fastest node's, if it made all steps
    pauses = max(1, training.validations) * (transfer + own + (slowest - fastest) / 2)
    pauses += (START_TRIPS + training.validations * (VALIDATION_TRIPS + _ROUND_TRIPS)) * 2 * workload.latency_ms / 1e3
    # Validation data is split evenly, so the slowest node decides.
    pauses += training.validations * training.validation_seconds * slowest / fastest / len(steps)
    trained = stepping / sum(fastest / step for step in steps)
    period = between / fastest
    rounds = trained / between
    speedup = Speedup(len(steps), 1e3 * slowest, between, trained + pauses, alone / (trained + pauses), None)
    if transfer / fastest > MAX_TRANSFER_STEPS or rounds < LEAST_ROUNDS:
        return speedup
    equal = np.interp(math.log(period), np.log(_PERIODS), _BY_PERIOD) * (1 - _BY_OVERLAP * transfer / between)
    if has_signs:
        equal = np.interp((ranks - 1) * once / fastest, _TRANSFERS, _BY_TRANSFER)
    worth = 1 + float(equal * np.interp([fastest / step for step in steps[1:]], _SPEEDS, _BY_SPEED).sum())
    is_bound = len(steps) > 2 or round(period) > _PERIODS[-1] or rounds < _ROUNDS
    return replace(speedup, same_loss=alone / (stepping / worth + pauses), is_bound=is_bound)


def best_of(found: Sequence[Speedup]) -> Speedup:
    """Return the nodes to use: more are only taken if they reach the same loss clearly sooner."""
    best = found[0]
    for speedup in found[1:]:
        if (speedup.same_loss or 0) >= WORTHWHILE * (best.same_loss or 0):
            best = speedup
    return best


def as_text(workload: Workload, training: Training) -> str:
    """Return a table in Markdown, and which nodes to use."""
    found = speedups(workload, training)
    rows = [("nodes", "slowest step, ms", "sync interval", "run time", "throughput", "speedup")]
    for speedup in found:
        between = "-" if speedup.between is None else _duration(speedup.between)
        times = (short(speedup.slowest_ms), between, _duration(speedup.seconds))
        rows.append((str(speedup.nodes), *times, f"{speedup.same_samples:.2f}", _loss(speedup)))
    legend = (
        f"{workload.parameters:,} trainable parameters. Throughput and speedup are relative to the fastest node alone."
        " Speedup is in time to target loss, estimated from a small simulation (-: too few syncs for an estimate)."
    )
    paragraphs = (textwrap.fill(text, WIDTH) for text in (legend, _advice(workload, training, found)))
    return "\n\n".join([as_table(rows), *paragraphs])


def _advice(workload: Workload, training: Training, found: Sequence[Speedup]) -> str:
    best = best_of(found)
    if best.nodes > 1:
        balancing = ", load_balancing=True" if best.slowest_ms > found[0].slowest_ms else ""
        code = with_wire_dtype(f'LocalSGDStrategy(period="auto"{balancing})', workload)
        memory = workload.memory("rounds", fragments=1, period="auto")
        who = "Each" if workload.ranks_per_node == 1 else "Each rank"
        text = (
            f"recommended: {best.nodes} nodes with {code}. {who} needs {short(memory.training / 1e6)} MB more host"
            f" memory, and up to {short(memory.checkpoint / 1e6)} MB for a checkpoint."
        )
        if left := sorted(training.step_ms)[best.nodes :]:
            which = "node" if len(left) == 1 else f"{len(left)} nodes"
            text += f" Leave out the {which} with a step time of {short(left[0])} ms"
            text += " or more." if len(left) > 1 else "."
    else:
        free = replace(workload, parameters=1, nbytes=None, mbit=1e12, latency_ms=0.0)
        if best_of(speedups(free, training)).nodes > 1:
            why = "the link is too slow. Train fewer parameters (for example with LoRA), or validate less often"
        else:
            why = "the others are too slow, or the run is too short"
        text = f"recommended: the fastest node alone, because {why}."
    for dtype in ("int4", "auto"):
        narrow = best_of(speedups(replace(workload, wire_dtype=dtype), training))
        if (narrow.same_loss or 0) >= WORTHWHILE * (best.same_loss or 0):
            text += f" With `--wire-dtype {dtype}`, the speedup on {narrow.nodes} nodes is {_loss(narrow)}."
            best = narrow
    return text


def _loss(speedup: Speedup) -> str:
    return "-" if speedup.same_loss is None else f"{'at most ' * speedup.is_bound}{speedup.same_loss:.2f}"


def _duration(seconds: float) -> str:
    units = ((86_400, "days"), (3600, "h"), (60, "min"))
    unit, name = next((pair for pair in units if seconds >= 2 * pair[0]), (1, "s"))
    return f"{short(seconds / unit)} {name}"


def write_csv(found: Sequence[Speedup], file: Path) -> None:
    """Write a CSV file with one row for each number of nodes. Unknown values are empty."""
    with file.open("w", newline="") as stream:
        writer = csv.writer(stream)
        writer.writerow(("machines", *list(vars(found[0]))[1:], "recommended"))  # the released name of `nodes`
        best = best_of(found)
        for speedup in found:
            writer.writerow((*("" if x is None else f"{x:.6g}" for x in vars(speedup).values()), int(speedup is best)))
