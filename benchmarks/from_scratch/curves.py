"""What the curves of :mod:`.two_nodes` say. A curve is the rows of one run, each with its time and accuracy."""

import math
from collections.abc import Iterable
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from benchmarks.from_scratch.ratios import grouped
from benchmarks.shared.rows import Row, find

TARGET, CHANCE = 0.65, 0.1
TARGETS = (0.60, TARGET)
"""The curves are flat near the last target, so its times are noisy."""

PLAIN_NODE = ("alone", "alone-outer")
ORTHOGONALIZED_NODE = ("alone-orthogonalized", "alone-outer-orthogonalized")
"""The single nodes. A speedup is over the faster one of a pair."""

ONE_MODEL, NO_EXCHANGE, LIMIT = "one-model", "no-exchange", "limit"
"""The limit of two nodes is not a run: it learns from a batch as the first does, at the speed of the second."""

BEST_PEER = "power-sgd"

SLOWER, SHORTEST = 1.5, 24.0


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


def steady_rate(curve: list[Row]) -> float:
    """Return the batches per second after the first turn, which includes the start of ``fit``."""
    batches, seconds = (float(curve[-1][column]) - float(curve[0][column]) for column in ("batches", "seconds"))
    return batches / seconds


def with_limit(rows: list[Row]) -> list[Row]:
    """Return ``rows`` and the curves of ``LIMIT``, for each seed and link that has both of its runs."""
    limits = []
    for timed in grouped(find(rows, {"method": NO_EXCHANGE}), "seed", "link"):
        first = timed[0]
        if len(timed) == 1:  # cut off before it had a steady rate
            continue
        for row in find(rows, {"method": ONE_MODEL, "seed": first["seed"]}):
            seconds = float(first["seconds"]) + (float(row["batches"]) - float(first["batches"])) / steady_rate(timed)
            limits.append(row | {"method": LIMIT, "link": first["link"], "seconds": str(seconds)})
    return rows + limits


def fastest_time(of_seed: list[Row], methods: Iterable[str], target: float, link: str = "") -> float:
    """Return the seconds of the fastest method to ``target``, alone or on ``link``; infinite if none reaches it."""
    runs = (curve for method in methods for where in {"", link} for curve in curves(of_seed, method, where))
    return min((to_target(curve, target=target) for curve in runs), default=math.inf)


def speedups(rows: list[Row], method: str, link: str, *baselines: str, target: float = TARGET) -> list[float]:
    """Return the time of the fastest baseline over that of a method, for each seed with which one reached the target.

    A run that did not reach it counts as 0.
    """
    ratios = []
    for curve in curves(rows, method, link):
        fastest = fastest_time(find(rows, {"seed": curve[0]["seed"]}), baselines, target, link)
        if math.isfinite(fastest):
            ratios.append(fastest / to_target(curve, target=target))
    return ratios


def median_curve(runs: list[list[Row]]) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return the median seconds after which the runs first reach each accuracy, and those accuracies.

    It ends at ``TARGET``, or at the accuracy that most runs have not reached.
    """
    accuracies = np.linspace(CHANCE, TARGET, 551)
    seconds = np.median([[to_target(run, target=accuracy) for accuracy in accuracies] for run in runs], axis=0)
    is_reached = np.isfinite(seconds)
    return seconds[is_reached], accuracies[is_reached]
