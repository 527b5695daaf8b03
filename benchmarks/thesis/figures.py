"""The thesis' MNIST figures, with its panels, rows and axis ranges. The legends name the rows that have not run."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from matplotlib import colormaps

from benchmarks.shared import plots
from benchmarks.shared.plots import COLOURS, Axes, Figure
from benchmarks.thesis.plots import BAND, KEY_TO_P, describe, draw_curve
from benchmarks.thesis.results import Results
from benchmarks.thesis.rows import EXPERIMENTS, SEED, parse

_EPOCHS, _UPDATES = EXPERIMENTS["mnist"].epochs, 40_000
_RATES = ("0.031", "0.008", "0.002")


@dataclass(frozen=True)
class Panel:
    """The ids of a panel's rows, and the range of its vertical axis in percent."""

    ids: Sequence[str]
    limits: tuple[float, float] = (96.0, 98.8)


def _pair(workers: int, rate: str) -> list[str]:
    return [f"{method}-{workers}-{rate}" for method in ("EG", "GS")]


def _alphas(row_id: str) -> list[str]:
    return [row_id + suffix for suffix in ("-0.05", "-0.25", "", "-0.75", "-0.95")]


_PAIRS = {(0, 0): Panel(_pair(4, "0.125"))} | {
    (line, column): Panel(_pair(workers, rate))
    for line, workers in ((1, 4), (2, 8))
    for column, rate in enumerate(_RATES)
}
FIGURES: dict[str, dict[tuple[int, int], Panel]] = {
    "overview": {(0, 0): Panel([*_pair(4, "0.125"), "AR-4", "NC-4", *_pair(8, "0.031")])},
    "all": {(0, 0): Panel(["AR-4", "NC-4", *(row_id for panel in _PAIRS.values() for row_id in panel.ids)])},
    "pairs": _PAIRS,
    "alpha": {
        (0, 0): Panel(_alphas("EG-4-0.031"), (97.6, 98.8)),
        (0, 1): Panel(_alphas("EG-4-0.0005"), (95.8, 98.5)),
        (0, 2): Panel(_alphas("EG-8-0.0005")[:3], (93.8, 97.9)),
    },
}
"""The panels of each figure, by line and column."""


def draw_figures(results: Results, folder: Path) -> list[Path]:
    """Draw the figures that have at least one complete row, and return their files."""
    files = {folder / f"thesis_figure_{name}.png": partial(figure, results, panels) for name, panels in FIGURES.items()}
    return plots.draw(files, dpi=150)


def figure(results: Results, panels: Mapping[tuple[int, int], Panel]) -> Figure | None:
    """Return a figure of validation accuracy against updates; None if none of its rows has run."""
    if all(results.curve((row_id, SEED, _EPOCHS)).empty for panel in panels.values() for row_id in panel.ids):
        return None
    lines, columns = (max(places) + 1 for places in zip(*panels, strict=True))
    drawn = plots.new_figure(*((7.5, 4.2) if len(panels) == 1 else (9.0, 1.8 * lines + 1.8)))
    for (line, column), panel in panels.items():
        first = line * columns + column + 1
        alone = sum(other == line for other, _ in panels) == 1  # it takes the whole line, so that no cell is empty
        _draw_panel(drawn.add_subplot(lines, columns, (first, first + alone * (columns - 1))), results, panel)
    drawn.suptitle(f"MNIST: {BAND}\n{KEY_TO_P}", fontsize=9)
    drawn.supxlabel("Updates of each replica", fontsize=9)
    drawn.supylabel("Validation accuracy (%)", fontsize=9)
    return drawn


def _draw_panel(axes: Axes, results: Results, panel: Panel) -> None:
    crowded = len(panel.ids) > len(COLOURS)
    title, labels = describe([parse(row_id) for row_id in panel.ids])
    for row_id, label, colour in zip(
        panel.ids, labels, colormaps["tab20"].colors if crowded else COLOURS, strict=False
    ):
        curve = results.curve((row_id, SEED, _EPOCHS))
        if curve.empty:
            axes.plot([], [], " ", label=f"{label}: not run")
        else:
            draw_curve(axes, curve, curve["updates"], label, color=colour, lw=1.1)
    axes.set_title(title, fontsize=9)
    axes.set(xlim=(0, _UPDATES), ylim=panel.limits, xticks=range(0, _UPDATES + 1, 10_000))
    if crowded:
        axes.legend(loc="center left", bbox_to_anchor=(1.0, 0.5), fontsize=7.5)
    else:
        axes.legend(loc="lower right", ncols=1 + len(panel.ids) // 6, fontsize=7.5)
