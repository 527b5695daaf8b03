"""The tables and the plot of the scaling benchmark."""

from collections import defaultdict
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.shared.plots import COLOURS, Axes, Figure, draw, draw_band, new_figure, panels
from benchmarks.shared.rows import Row, find
from benchmarks.shared.tables import median_and_range, show

_KEYS = ("strategy", "elastic", "start", "path", "nodes")
_COUNTS = ("first_start_mb", "first_total_mb", "median_total_mb", "median_threads", "median_files")
_COLUMNS = {
    "times": ("steps_seconds", "outside_seconds", "first_total_mb", "median_total_mb"),
    "counts": _COUNTS,
    "starts": _COUNTS,
    "paths": ("total_seconds", "first_total_mb", "median_total_mb"),
}


def write(rows: list[Row], file: Path) -> None:
    """Print a table for each suite, and plot the timed runs."""
    for suite, columns in _COLUMNS.items():
        groups = defaultdict(list)
        for row in find(rows, {"suite": suite}):
            groups[tuple(row[key] for key in _KEYS)].append(row)
        lines = [
            [*key, *(median_and_range([float(row[name]) for row in group], ".3g") for name in columns)]
            for key, group in groups.items()
        ]
        show(suite, [*_KEYS, *columns], lines)
    draw({file: partial(_figure, find(rows, {"suite": "times"}))}, dpi=150)


def _figure(rows: list[Row]) -> Figure | None:
    if not rows:
        return None
    figure = new_figure(8, 3)
    seconds, sent = panels(figure, 2, share_y=False)
    gossip, ddp = (find(rows, {"strategy": name}) for name in ("gossip", "ddp"))
    _curve(seconds, gossip, "steps_seconds", "gossip, its 48 steps", COLOURS[2])
    _curve(seconds, gossip, "outside_seconds", "gossip, everything else", COLOURS[0])
    _curve(seconds, ddp, "outside_seconds", "DDP, everything but its steps", COLOURS[1])
    _curve(sent, gossip, "first_total_mb", "gossip, node 0", COLOURS[0])
    _curve(sent, gossip, "median_total_mb", "gossip, median node", COLOURS[3])
    sizes = sorted({int(row["nodes"]) for row in rows})
    for axes, label in ((seconds, "Time (s)"), (sent, "Sent in the whole fit (MB)")):
        axes.set(xscale="log", xlabel="Nodes", ylabel=label, ylim=(0, 1.35 * axes.get_ylim()[1]))
        axes.set_xticks(sizes, map(str, sizes))
        axes.minorticks_off()
        axes.legend(loc="upper left")
    return figure


def _curve(axes: Axes, rows: list[Row], column: str, label: str, colour: str) -> None:
    """Draw the medians, with the range of the runs as a band."""
    sizes = sorted({int(row["nodes"]) for row in rows})
    values = [[float(row[column]) for row in find(rows, {"nodes": size})] for size in sizes]
    axes.plot(sizes, list(map(np.median, values)), marker="o", label=label, color=colour)
    draw_band(axes, sizes, list(map(min, values)), list(map(max, values)), colour)
