"""Chooses one precision for all numbers in a column of a table."""

import math
import statistics
from collections.abc import Iterable

_MOST_DECIMALS = 8
_LARGEST = 1e9
_SCIENTIFIC = ".2e"


def for_values(values: Iterable[float], significant: int) -> str:
    """Return a format in which the largest value has so many ``significant`` digits, and the smallest at least two."""
    sizes = _sizes(values)
    if not sizes:
        return ".0f"
    return _with_decimals(max(_decimals(max(sizes), significant), _decimals(min(sizes), 2)))


def for_means(means: Iterable[float], deviations: Iterable[float], significant: int) -> str:
    """Return a format in which the median deviation has two digits; without deviations, that of :func:`for_values`."""
    pairs = list(zip(means, deviations, strict=True))
    spreads = _sizes(deviation for mean, deviation in pairs if deviation > 1e-6 * abs(mean))  # less is rounding
    if not spreads:
        return for_values((mean for mean, _ in pairs), significant)
    smallest = min([statistics.median_low(spreads), *_sizes(mean for mean, _ in pairs)])
    return _with_decimals(_decimals(smallest, 2))


def formatted(value: float, form: str, sign: str = "") -> str:
    """Return ``value`` in this format, unless it is as large as the loss of a run that has diverged."""
    return format(value, f"{sign}z{form if abs(value) < _LARGEST else _SCIENTIFIC}")


def _sizes(values: Iterable[float]) -> list[float]:
    return [abs(value) for value in values if 0 < abs(value) < _LARGEST]


def _decimals(size: float, significant: int) -> int:
    return max(0, significant - 1 - math.floor(math.log10(size)))


def _with_decimals(decimals: int) -> str:
    return f".{decimals}f" if decimals <= _MOST_DECIMALS else _SCIENTIFIC
