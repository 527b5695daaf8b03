"""A user's runs beside the committed ones, as a table and a plot."""

import math
from collections.abc import Sequence
from pathlib import Path

import pandas as pd

from benchmarks.shared import plots
from benchmarks.shared.plots import COLOURS, Figure
from benchmarks.shared.tables import show
from benchmarks.thesis.plots import BAND, KEY_TO_P, describe, draw_curve
from benchmarks.thesis.results import KEY, Key, Results
from benchmarks.thesis.rows import SEED, Experiment, parse
from benchmarks.thesis.table import percent, published


def compare(experiment: Experiment, keys: Sequence[Key], own: Results, stored: Results, folder: Path) -> None:
    """Print a table of those of the runs ``keys`` that have finished, and plot them."""
    # The beginning of a run does not depend on its length, so a short run is comparable with a complete one.
    curves = {
        key: (curve, stored.curve((key[0], SEED, experiment.epochs)).head(key[2]))
        for key in keys
        if not (curve := own.curve(key)).empty
    }
    if not curves:
        return
    epochs, lines = keys[0][2], []
    for key, both in curves.items():
        row = own.rows.set_index(list(KEY)).loc[key]
        accuracies = [curve["mean"].iloc[-1] if len(curve) == epochs else math.nan for curve in both]
        accuracies += [row["mean_over_ranks"], published(own, key[0])[0]]
        lines.append([_with_seed(key[0], key), *map(percent, accuracies), f"{row['bytes_sent_per_rank'] / 1e9:.1f}"])
    thesis = f"test, thesis\n({experiment.epochs} epochs)"
    head = ("run", "validation,\nyours", "validation,\nstored", "test,\nyours", thesis, "GB sent\nper rank")
    show(f"{experiment.title}, {epochs} epochs: mean accuracy of the replicas in %", head, lines)
    print("EG: elastic gossip, GS: gossiping SGD, AR: all-reduce, NC: no communication")
    print("Your curves beside the stored ones:")
    plots.draw({folder / f"thesis_{experiment.name}_comparison.png": lambda: _figure(experiment, curves)}, dpi=150)


def _with_seed(name: str, key: Key) -> str:
    return name if key[1] == SEED else f"{name}, seed {key[1]}"


def _figure(experiment: Experiment, curves: dict[Key, tuple[pd.DataFrame, pd.DataFrame]]) -> Figure:
    figure = plots.new_figure(7.0, 4.4)
    axes = figure.add_subplot(xlabel="Updates of each replica", ylabel="Validation accuracy (%)")
    title, labels = describe([parse(key[0]) for key in curves])
    for index, (key, (own, stored)) in enumerate(curves.items()):
        colour = COLOURS[index] if len(curves) <= len(COLOURS) else f"C{index}"
        draw_curve(axes, own, own["updates"], _with_seed(labels[index], key), color=colour)
        axes.plot(stored["updates"], 100 * stored["mean"], "o--", color=colour, mfc="none", lw=0.8)
    axes.plot([], [], "o--", color="0.35", mfc="none", lw=0.8, label="stored runs")
    figure.suptitle(f"{experiment.title}: {BAND}\n{KEY_TO_P}", fontsize=9)
    axes.set_title(title, fontsize=9)
    axes.legend(loc="lower right")
    return figure
