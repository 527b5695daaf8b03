"""The vertical axes of the plots: a default range in which the end of a curve can be read, and the user's choices."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

import pandas as pd

from lightning_gossip.tools.report.curves import Plot

_MARGIN = 0.1  # of the range, on each side


@dataclass(frozen=True)
class Axes:
    """The user's choices, by the names of plots.

    Attributes:
        limits: the lowest and the highest value to show.
        log: the plots whose axis is logarithmic.
    """

    limits: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    log: Collection[str] = ()

    def check(self, plots: Collection[Plot]) -> None:
        """Raise ``ValueError`` for a name that none of ``plots`` has, and for limits that its axis cannot show."""
        is_log = {plot.name: plot.log for plot in plots}
        for name in (*self.limits, *self.log):
            if name not in is_log:
                raise ValueError(f"there is no plot named {name!r}; there are: {', '.join(is_log)}")
        for name, (low, high) in self.limits.items():
            if not -math.inf < low < high < math.inf:
                raise ValueError(f"the limits of {name!r} must be finite and ascending, got {low:g} and {high:g}")
            if is_log[name] and low <= 0:
                raise ValueError(f"the limits of {name!r} must be above 0 on its logarithmic axis, got {low:g}")

    def applied_to(self, plot: Plot) -> Plot:
        """Return ``plot`` with the choices for its name."""
        if plot.name in self.log:
            plot = replace(plot, log=True, from_zero=False)
        return replace(plot, limits=self.limits.get(plot.name))


def zoomed(plot: Plot) -> Plot:
    """Return ``plot`` with the range of the last two thirds of its curves, if that is less than half of the whole."""
    if plot.limits is not None or plot.log:
        return plot
    curves = [*plot.curves.values(), *plot.consensus.values()]
    lowest, highest = _range_of(curves)
    low, high = _range_of([curve.iloc[len(curve) // 3 :] for curve in curves])
    if not 0 < high - low < (highest - lowest) / 2:
        return plot
    margin = _MARGIN * (high - low)
    return replace(plot, limits=(low - margin, high + margin))


def _range_of(curves: list[pd.DataFrame]) -> tuple[float, float]:
    points = pd.concat(curves)
    return float(points["low"].min()), float(points["high"].max())
