"""What the curves of :mod:`.two_nodes` say. A curve is the rows of one run, each with its time and accuracy."""

from __future__ import annotations

import math
from itertools import pairwise

from benchmarks.from_scratch.ratios import grouped
from benchmarks.shared.rows import Row, find

TARGET, CHANCE = 0.65, 0.1
TARGETS = (0.60, TARGET)
"""The curves are flat near the last target, so its times are noisy."""

SLOWER, SHORTEST = 1.5, 45.0


def curves(rows: list[Row], method: str, link: str = "") -> list[list[Row]]:
    """Return the curve of each seed."""
    return grouped(find(rows, {"method": method, "link": link}), "seed")


def to_target(curve: list[Row], column: str = "seconds", target: float = TARGET) -> float:
    """Interpolate the seconds or batches after which the accuracy first reaches ``target``; infinite if it does not."""
    if target <= CHANCE:
        return 0.0
    points = [(0.0, CHANCE), *((float(row[column]), float(row["accuracy"])) for row in curve)]
    for (before, low), (after, high) in pairwise(points):
        if high >= target:
            return before + (after - before) * (target - low) / (high - low)
    return math.inf


def is_slower(point: Row, alone: list[Row]) -> bool:
    """Whether a run has taken ``SLOWER`` times a single node's time for its accuracy, and ``SHORTEST`` seconds."""
    return float(point["seconds"]) >= max(SHORTEST, SLOWER * to_target(alone, target=float(point["accuracy"])))


def speedups(rows: list[Row], method: str, link: str, baseline: str, target: float = TARGET) -> list[float]:
    """Return the time of a single node over that of a method, for each seed with which the node reached the target.

    A run that did not reach it counts as 0.
    """
    alone, own = (
        {curve[0]["seed"]: to_target(curve, target=target) for curve in runs}
        for runs in (curves(rows, baseline), curves(rows, method, link))
    )
    return [alone[seed] / seconds for seed, seconds in own.items() if math.isfinite(alone.get(seed, math.inf))]
