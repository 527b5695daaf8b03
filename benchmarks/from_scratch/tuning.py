"""The search for each method's learning rate in :mod:`.two_nodes`."""

from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import torch

from benchmarks.from_scratch.curves import NO_EXCHANGE
from benchmarks.from_scratch.timed_runs import ALONE, METHODS, TASK, TimedRun, training
from benchmarks.shared.recommended import SGD_LR
from benchmarks.shared.rows import append, find, read

SEED, FIRST_LR, BATCHES = 100, 0.02, 1600
TIME_LIMIT = 3600.0
TUNED_WITH = {
    "pull": "elastic",
    "elastic-outer-int8": "elastic-outer",
    "elastic-outer-orthogonalized": "elastic-outer",
    "downpour-outer": "elastic-outer",
    "alone-outer-orthogonalized": "alone-outer",
    NO_EXCHANGE: "elastic-outer",
}
"""Between two ranks, the first pair computes the same. ``orthogonalize`` has changed no other method's best rate.

Downpour's recipe has gossip's optimizer. Of two nodes that never exchange, only the speed counts.
"""


def best_lr(score: Callable[[float], float], lr: float = FIRST_LR) -> float:
    """Halve or double ``lr`` until neither gives a higher score."""
    for factor in (0.5, 2):
        while score(lr) < score(factor * lr):
            lr *= factor
    return lr


def tuned_lr(method: str, file: Path, data_dir: Path | None) -> float:
    """Return the learning rate with the best accuracy after ``BATCHES`` batches; add missing trials to ``file``."""

    def accuracy(lr: float) -> float:
        run = TimedRun(TUNED_WITH.get(method, method), "" if method in ALONE else "loopback", lr, SEED)
        if not find(read(file), asdict(run)):
            print(f"Tuning {method}: learning rate {lr:g}", flush=True)
            append(file, [asdict(run) | trial(run, data_dir)])
        return float(find(read(file), asdict(run))[0]["accuracy"])

    return best_lr(accuracy, FIRST_LR if METHODS[method].momentum else SGD_LR * FIRST_LR)


def trial(run: TimedRun, data_dir: Path | None) -> dict[str, float]:
    """Train, and evaluate on the test images with odd indices. The timed runs use the others."""
    train, test = TASK.data(data_dir)
    with training(run, train) as ranks:
        ranks.advance(BATCHES, TIME_LIMIT)
        if ranks.has_diverged:
            return {"batches": ranks.batches, "accuracy": 0.0}
        if ranks.batches < BATCHES:
            raise RuntimeError(f"{run} did not train on {BATCHES} batches within {TIME_LIMIT:.0f} s")
        return {"batches": ranks.batches, "accuracy": ranks.accuracy(test.part(torch.arange(1, len(test.labels), 2)))}
