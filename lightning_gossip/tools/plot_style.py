"""Common colours of all plots, and settings for matplotlib. This module does not import matplotlib."""

from typing import Any

# Okabe and Ito's palette for colour-blind readers, without its yellow, which is too pale for a line
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
MANY_COLOURS = (
    *COLOURS,
    *("#882255", "#999933", "#7F3FBF", "#8C510A", "#00CED1", "#E6194B", "#808080"),
    *("#7CD13B", "#1A237E", "#F032E6", "#1B5E20", "#FFA07A", "#B0A0FF"),
)
"""Twenty colours. Not every reader can tell these apart, so curves have markers too."""
DPI = 300
STYLE: dict[Any, Any] = {
    "font.size": 9.0,
    "xtick.labelsize": 8.0,
    "ytick.labelsize": 8.0,
    "legend.fontsize": 8.0,
    "legend.title_fontsize": 8.0,
    "legend.frameon": False,
    "lines.linewidth": 1.4,
    "lines.markersize": 3.5,
    "axes.grid": True,
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "grid.color": "0.88",
    "grid.linewidth": 0.6,
}


def draw_band(axes: Any, x: Any, low: Any, high: Any, colour: str) -> None:
    """Shade the spread of a curve on matplotlib's ``axes``. That of a single point is a bar."""
    if len(x) == 1:
        axes.vlines(x, low, high, color=colour)
    else:
        axes.fill_between(x, low, high, color=colour, alpha=0.18, linewidth=0)
