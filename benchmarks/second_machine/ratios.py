"""The ratios to one node alone, from the rows of :mod:`.loss`."""

from statistics import fmean, median
from typing import Any

import numpy as np

from benchmarks.shared.rows import Row, find


def best(rows: list[Row], **where: Any) -> list[Row]:
    """Return a row for each seed, at the learning rate with the lowest mean loss among those with the most seeds."""
    found = find(rows, where)
    by_rate = [find(found, {"lr": lr}) for lr in {row["lr"] for row in found}]
    return min(by_rate, key=lambda some: (-len(some), fmean(float(row["loss"]) for row in some)), default=[])


def alone(rows: list[Row], setup: str) -> tuple[np.ndarray, list[list[Row]]]:
    """Return the seconds of one node's runs at the step time of ``setup``, ascending, and the rows of each."""
    (given,) = {row["step"] for row in find(rows, {"setup": setup})}
    clocks = find(rows, {"setup": "clock", "step": given})
    step = median(float(row["seconds"]) / int(row["batches"]) for row in clocks)
    lengths = sorted({int(row["batches"]) for row in find(rows, {"setup": "alone"})})
    return step * np.array(lengths), [best(rows, setup="alone", batches=length) for length in lengths]


def sooner(rows: list[Row], setup: str) -> list[float]:
    """Return for each seed how many times longer one node needs for the loss that ``setup`` has reached.

    The mean loss of one node is interpolated in the logarithm of its time, and counts as constant outside.
    """
    if not find(rows, {"setup": setup}):
        return []
    seconds, found = alone(rows, setup)
    losses = [-fmean(float(row["loss"]) for row in some) for some in found]
    ends = [(float(row["loss"]), float(row["seconds"])) for row in best(rows, setup=setup)]
    return [float(np.exp(np.interp(-reached, losses, np.log(seconds)))) / took for reached, took in ends]
