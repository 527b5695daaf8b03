"""The plots of a report as PNG, PDF and SVG files, as wide as a paper's column. matplotlib draws them."""

import math
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from lightning_gossip.tools.plot_style import STYLE, draw_band
from lightning_gossip.tools.report.curves import Plot, changes, colour, has_band, marked
from lightning_gossip.tools.report.groups import Group

_FORMATS = ("png", "pdf", "svg")
_MARKERS = ("o", "s", "^", "D", "v", "P", "X", "<", ">")
# in inches
_WIDTH = 10 / 3
_HEIGHT = 2.45
_LEGEND_LINE = 0.135
_DPI = 450
_CHARACTERS = 48  # in a line of the legend
_STYLE: dict[Any, Any] = STYLE | {
    "font.size": 8.0,
    "xtick.labelsize": 7.0,
    "ytick.labelsize": 7.0,
    "legend.fontsize": 7.0,
    "legend.title_fontsize": 7.0,
    "legend.labelspacing": 0.3,
    "legend.columnspacing": 1.0,
    "lines.linewidth": 1.1,
    "lines.markersize": 3.0,
    "pdf.fonttype": 42,  # publishers reject the default, Type 3
}
_TIME_UNITS = ((7200.0, 3600.0, "h"), (600.0, 60.0, "min"), (0.0, 1.0, "s"))
_CHANGES = {"gossip/lost": ":", "gossip/joined": "-."}
"""Line styles for the times at which a rank was lost or joined."""


def draw(plot: Plot, groups: Sequence[Group], out: Path, *, against: str = "step") -> list[Path]:
    """Write ``plot`` in each format.

    Args:
        plot: plot to draw, with curves of groups.
        groups: all groups in the report; their order determines the colours and markers, the same in all plots.
        out: an existing folder.
        against: quantity on the horizontal axis, ``"step"`` or ``"seconds"``; ignored for a plot against traffic.

    Returns:
        The written files.
    """
    last = max((float(np.nanmax(curve["seconds"])) for curve in plot.curves.values()), default=0.0)
    unit, unit_name = next((seconds, name) for least, seconds, name in _TIME_UNITS if last >= least)
    against = "bytes" if plot.traffic else against
    scale, suffix, axis = {
        "step": (1.0, "updates", "Updates of each replica"),
        "seconds": (unit, "time", f"Wall time ({unit_name})"),
        "bytes": (1.0, "bytes", plot.traffic),
    }[against]
    with rc_context(_STYLE):
        figure = Figure(figsize=(_WIDTH, _HEIGHT), dpi=_DPI, layout="constrained")
        axes = figure.add_subplot(xlabel=axis, yscale="log" if plot.log else "linear")
        if plot.has_log_traffic:
            axes.set_xscale("log")
        axes.set_ylabel(textwrap.fill(plot.label, 36), parse_math=False)
        entries = []
        has_moments = False
        for index, group in enumerate(groups):
            style: dict[str, Any] = {"color": colour(index)}
            if (curve := plot.curves.get(group.label)) is not None:
                # markers have different positions for each group, so that they are visible on overlapping curves
                markers = {"marker": _MARKERS[index % len(_MARKERS)], "markevery": marked(curve, index / len(groups))}
                if plot.is_final:
                    style |= {"linestyle": "", "markersize": 5}
                line = _draw_curve(axes, curve[against] / scale, curve, plot, style | markers)
                entries.append((line, plot.entry(group.label)))
            if (curve := plot.consensus.get(group.label)) is not None:
                marker = "_" if len(curve) == 1 else ""  # no line connects one point
                axes.plot(curve[against] / scale, curve["mean"], linestyle="--", marker=marker, markersize=10, **style)
            for tag, moment in [] if plot.traffic else changes(group.runs.values(), against):
                axes.axvline(moment / scale, linestyle=_CHANGES[tag], linewidth=0.8, zorder=0, **style)
                has_moments = True
        if plot.consensus:
            entries.append((Line2D([], [], color="0.35", linestyle="--"), "consensus model"))
        if plot.is_final and not plot.has_log_traffic:
            axes.set_xlim(0, 1.02 * axes.get_xlim()[1])
        if plot.limits is not None:
            axes.set_ylim(plot.limits)
        elif plot.from_zero:
            axes.set_ylim(bottom=0)
        _add_legend(figure, entries, plot.caption(False, has_moments))
        files = [out / f"{plot.name}_vs_{suffix}.{extension}" for extension in _FORMATS]
        for file in files:
            figure.savefig(file)
            figure.set_layout_engine("none")  # the layout takes most of the time, and the other formats keep it
    return files


def _draw_curve(axes: Axes, x: pd.Series, curve: pd.DataFrame, plot: Plot, style: dict[str, Any]) -> Line2D:
    values = curve[["mean", "low", "high"]]
    if plot.log:  # equal replicas have distance 0, which a logarithmic axis cannot show
        values = values.where(values.gt(0).all(axis=1))
    if plot.from_zero and plot.limits is None:
        style = style | {"clip_on": False, "zorder": 3}  # draws a line at 0 completely and above the axis
    [line] = axes.plot(x, values["mean"], **style)
    if has_band(curve):
        draw_band(axes, x, values["low"], values["high"], style["color"])
    return line


def _add_legend(figure: Figure, entries: Sequence[tuple[Line2D, str]], caption: str) -> None:
    """Add the legend below the axes, and make the figure taller by as much."""
    texts = [textwrap.fill(text, _CHARACTERS) for _, text in entries]
    title = textwrap.fill(caption, _CHARACTERS + 6)
    columns = 2 if max(map(len, texts)) < _CHARACTERS // 2 - 4 else 1
    lines = math.ceil(sum(text.count("\n") + 1 for text in texts) / columns) + len(title.splitlines())
    figure.set_figheight(_HEIGHT + _LEGEND_LINE * lines)
    handles = [line for line, _ in entries]
    legend = figure.legend(handles, ["-"] * len(texts), loc="outside lower center", ncols=columns, title=title)
    # As a curve's label, a name could be left out if it begins with an underscore, and $…$ would be a formula.
    for shown, text in zip(legend.get_texts(), texts, strict=True):
        shown.set(text=text, parse_math=False)
