"""Medians and quartiles, which summarize repeated measurements in all benchmarks."""

from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray


def quartiles(values: ArrayLike) -> tuple[float, float, float]:
    """Return lower quartile, median and upper quartile."""
    low, median, high = np.quantile(np.asarray(values), (0.25, 0.5, 0.75))
    return float(low), float(median), float(high)


def ratios(times: ArrayLike, references: ArrayLike) -> tuple[float, float, float]:
    """Return the :func:`quartiles` of the ratios within each round."""
    return quartiles(np.asarray(times) / np.asarray(references))


def without_slowest[T: (float, NDArray[Any])](mean: T, slowest: T, ranks: int) -> T:
    """Return the mean of all ranks except the slowest, given the mean of all; numbers or arrays."""
    return (ranks * mean - slowest) / (ranks - 1)
