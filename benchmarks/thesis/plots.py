"""The thesis' plots from our rows: accuracy compared with its tables, against updates and bytes, and the sweeps.

Rows with fewer epochs than the thesis' are plotted as far as they go: the beginning of a run does not depend on
its length.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pandas as pd

from benchmarks.shared import plots
from benchmarks.shared.plots import COLOURS, Axes, Figure, draw_band
from benchmarks.thesis.results import Results
from benchmarks.thesis.rows import DEFAULT_ALPHA, SEED, Experiment, Row, parse
from benchmarks.thesis.table import in_order, published

_METHOD_COLOURS = {"EG": COLOURS[0], "GS": COLOURS[1], "AR": COLOURS[6], "NC": "0.55", "OM": COLOURS[2]}
_RATE_STYLES = {1 / 8: "-", 1 / 32: "--", 1 / 128: "-.", 1 / 512: ":", 1 / 2048: (0, (5, 1, 1, 1, 1, 1))}
_SHOWN_FROM = {"mnist": 96.0, "cifar10_resnet18_width8": 55.0}
"""Percent at which the vertical axis begins, unless a row ends below. MNIST's is that of the thesis' plots."""
_METHOD_NAMES = {
    "EG": "elastic gossip",
    "GS": "gossiping SGD",
    "AR": "all-reduce",
    "NC": "no communication",
    "OM": "outer momentum",
}
BAND = "mean over the replicas (line), min–max (band)"
KEY_TO_P = "p: the probability that a rank starts an exchange in a step"


def describe(rows: Sequence[Row]) -> tuple[str, list[str]]:
    """Return a panel's title, with the settings that all ``rows`` share, and a label for each row, with its others."""
    with_alpha = any(row.alpha not in (None, DEFAULT_ALPHA) for row in rows)
    settings = [_settings(row, with_alpha) for row in rows]
    shared = [setting for setting in settings[0] if all(setting in other for other in settings)]
    # a row that has only shared settings still needs an entry in the legend
    labels = [", ".join(setting for setting in own if setting not in shared) or own[0] for own in settings]
    return ", ".join(shared), labels


def _settings(row: Row, with_alpha: bool) -> list[str]:
    settings = [_METHOD_NAMES[row.method], f"{row.workers} rank{'s' * (row.workers > 1)}"]
    if row.probability is not None:
        settings.append(f"p = 1/{1 / row.probability:g}" if row.probability < 1 else f"period {row.period}")
    if row.delay:
        settings.append(f"delay {row.delay}")
    if with_alpha and row.alpha is not None:
        settings.append(f"α = {row.alpha:g}")
    return settings


def draw(experiment: Experiment, results: Results, folder: Path) -> list[Path]:
    """Draw the plots for which there are rows.

    Args:
        experiment: the experiment that the rows belong to.
        results: the stored results of that experiment.
        folder: the folder for the PNG files; exists.

    Returns:
        The files written.
    """
    pictures: dict[str, Callable[[Experiment, Results], Figure | None]] = {
        "table": _table,
        "evolution": _evolution,
        "all": _together,
        "bytes": _bytes,
        "alpha": _alphas,
        "periods": _periods,
    }
    return plots.draw({
        folder / f"thesis_{experiment.name}_{name}.png": partial(picture, experiment, results)
        for name, picture in pictures.items()
    })  # fmt: skip


def _table(experiment: Experiment, results: Results) -> Figure | None:
    """Plot the test accuracy of each complete row, with every seed, next to the thesis'.

    If the experiment has a baseline, plot the distances from it instead.
    """
    rows = in_order(results.rows[results.rows["epochs"] == experiment.epochs])
    rows = rows[~rows["id"].str.startswith("OM")]  # not a method of the thesis
    our_zero, their_zero, ordinate = 0.0, 0.0, "Test accuracy (%)"
    if (baseline := experiment.baseline) is not None:
        our_zero = rows.loc[rows["id"] == baseline, "mean_over_ranks"].mean()
        their_zero = published(results, baseline)[0]
        ordinate = f"Test accuracy − {_METHOD_NAMES[parse(baseline).method]}'s (points)"
        rows = rows[rows["id"] != baseline]
    if rows.empty or math.isnan(our_zero):
        return None
    ids = list(dict.fromkeys(rows["id"]))
    title, labels = describe([parse(row_id) for row_id in ids])
    figure = plots.new_figure(max(6.0, 0.55 * len(ids) + 1.5), 5.0)
    axes = figure.add_subplot(ylabel=ordinate)
    axes.set_title(title, fontsize=9)
    for place, row_id in enumerate(ids):
        seeds, gossips = rows[rows["id"] == row_id], parse(row_id).probability is not None
        for nth, (_, row) in enumerate(seeds.iterrows()):
            x = place - 0.26 + 0.1 * nth
            low, mean, high = (100 * (row[f"{name}_over_ranks"] - our_zero) for name in ("min", "mean", "max"))
            spread = [[mean - low], [high - mean]]
            axes.errorbar(x, mean, spread, fmt="o", color=COLOURS[0], elinewidth=1, label="ours: mean, min–max")
            if gossips:
                consensus = 100 * (row["consensus_test_accuracy"] - our_zero)
                axes.plot(x + 0.04, consensus, "D", color=COLOURS[1], label="ours: consensus")
        if results.compared:
            mean, consensus = (100 * (value - their_zero) for value in published(results, row_id))
            of = "rank 0" if pd.isna(results.reference["mean_over_ranks"]).all() else "mean"
            axes.plot(place + 0.18, mean, "o", color=COLOURS[0], mfc="none", label=f"thesis: {of} (one run)")
            axes.plot(place + 0.26, consensus, "D", color=COLOURS[1], mfc="none", label="thesis: consensus")
    axes.set_xticks(range(len(ids)), labels, rotation=45, ha="right")
    axes.set_xlim(-0.5, len(ids) - 0.5)
    _legend(figure, axes, columns=2, title=f"{experiment.title}, {experiment.epochs} epochs; a point a seed")
    return figure


def _evolution(experiment: Experiment, results: Results) -> Figure | None:
    """Plot validation accuracy against updates, with one panel per number of workers and probability."""
    rows = _main_rows(results)
    panels = list(dict.fromkeys((row.workers, row.rate) for row in rows if row.probability is not None))
    if not panels:
        return None
    figure, all_axes = _panels(len(panels))
    for axes, (workers, rate) in zip(all_axes, panels, strict=True):
        for row in (row for row in rows if row.workers == workers):
            gossips = row.probability is not None
            if gossips and row.rate != rate:
                continue
            curve = _curve(results, row)
            label = _METHOD_NAMES[row.method]
            draw_curve(
                axes, curve, curve["updates"], label, color=_METHOD_COLOURS[row.method], lw=1.4 if gossips else 0.8
            )
            if gossips:
                _mark_test(axes, experiment, results, row, curve["updates"].min() * experiment.epochs)
        axes.plot([], [], "o", color="0.35", label="test accuracy, ours")
        if results.compared and experiment.baseline is None:
            axes.plot([], [], "o", color="0.35", mfc="none", label="test accuracy, thesis")
        axes.set_title(f"{workers} ranks, gossip with p = 1/{1 / rate:g}", fontsize=9)
        _finish(axes, experiment, "Updates of each replica")
    figure.suptitle(f"{experiment.title}: {BAND}", fontsize=9, wrap=True)
    _legend(figure, all_axes[0], columns=3, title=KEY_TO_P)
    return figure


def _mark_test(axes: Axes, experiment: Experiment, results: Results, row: Row, last: float) -> None:
    """Mark the mean test accuracy after all epochs, and the thesis' if comparable, right of update ``last``."""
    rows, epochs = results.rows, experiment.epochs
    ours = rows.loc[(rows["id"] == row.id) & (rows["seed"] == SEED) & (rows["epochs"] == epochs), "mean_over_ranks"]
    style: dict[str, Any] = {"color": _METHOD_COLOURS[row.method], "marker": "o", "ls": "none", "zorder": 4}
    axes.plot([1.03 * last] * len(ours), 100 * ours, **style)
    if experiment.baseline is None:
        axes.plot(1.06 * last, 100 * published(results, row.id)[0], mfc="none", **style)


def _together(experiment: Experiment, results: Results) -> Figure | None:
    """Plot validation accuracy against updates, with all probabilities in one panel."""

    def draw_row(axes: Axes, row: Row, label: str) -> None:
        curve = _curve(results, row)
        draw_curve(axes, curve, curve["updates"], label, **_style(row))

    return _by_workers(experiment, _main_rows(results), draw_row, "Updates of each replica")


def _bytes(experiment: Experiment, results: Results) -> Figure | None:
    """Plot validation accuracy against bytes sent by a worker."""

    def draw_row(axes: Axes, row: Row, label: str) -> None:
        curve = _curve(results, row)
        if row.rate:
            draw_curve(axes, curve, curve["bytes_sent_per_rank"] / 1e9, label, **_style(row))
        else:  # a logarithmic axis has no 0
            axes.axhline(100 * curve["mean"].iloc[-1], label=f"{label}, at the end", **_style(row))

    rows = _main_rows(results)
    sending = {row.workers for row in rows if row.rate}
    rows = [row for row in rows if row.workers in sending]
    return _by_workers(experiment, rows, draw_row, "Sent by a rank since the start (GB)", xscale="log")


def _by_workers(
    experiment: Experiment,
    rows: Sequence[Row],
    draw_row: Callable[[Axes, Row, str], None],
    abscissa: str,
    xscale: str = "linear",
) -> Figure | None:
    """Plot one panel per number of workers, because a line's style only shows its method and rate."""
    counts = sorted({row.workers for row in rows})
    if not counts:
        return None
    figure = plots.new_figure(7.5, 3.0 * len(counts) + 0.6)
    figure.suptitle(f"{experiment.title}: {BAND}\n{KEY_TO_P}", fontsize=9)
    for axes, workers in zip(figure.subplots(len(counts), sharex=True, squeeze=False).flat, counts, strict=True):
        axes.set(ylabel="Validation accuracy (%)", xscale=xscale)
        axes.tick_params(labelbottom=True)
        own = [row for row in rows if row.workers == workers]
        title, labels = describe(own)
        for row, label in zip(own, labels, strict=True):
            draw_row(axes, row, label)
        axes.set_title(title, fontsize=9)
        _finish(axes, experiment, abscissa)
        axes.legend(loc="center left", bbox_to_anchor=(1.0, 0.5))
    return figure


def _alphas(experiment: Experiment, results: Results) -> Figure | None:
    """Plot rows of elastic gossip with the same workers and probability, and different α."""
    rows = (row for row in _first_seed(results) if row.method == "EG" and row.period == 1)
    return _sweeps(experiment, results, _alike(rows))


def _periods(experiment: Experiment, results: Results) -> Figure | None:
    """Plot rows of a method with equally frequent exchanges: random or periodic, applied immediately or late."""
    rows = (row for row in _first_seed(results) if row.probability is not None and row.alpha in (None, DEFAULT_ALPHA))
    groups = {key: group for key, group in _alike(rows).items() if any(row.period > 1 for row in group)}
    return _sweeps(experiment, results, groups)


_Group = tuple[str, int, float]
"""Method, workers and rate of a group of rows."""


def _alike(rows: Iterable[Row]) -> dict[_Group, list[Row]]:
    """Return the groups with more than one row."""
    groups: defaultdict[_Group, list[Row]] = defaultdict(list)
    for row in rows:
        groups[row.method, row.workers, row.rate].append(row)
    return {key: group for key, group in sorted(groups.items()) if len(group) > 1}


def _sweeps(experiment: Experiment, results: Results, groups: Mapping[_Group, Sequence[Row]]) -> Figure | None:
    """Plot validation accuracy against updates, up to the shortest row of a group, and test accuracies."""
    if not groups:
        return None
    known = results.curves[results.curves["seed"] == SEED]
    figure, all_axes = _panels(2 * len(groups))
    figure.suptitle(f"{experiment.title}: {BAND}\n{KEY_TO_P}", fontsize=9)
    for nth, group in enumerate(groups.values()):
        curves, tests = all_axes[2 * nth : 2 * nth + 2]
        epochs = min(known.loc[known["id"] == row.id, "epochs"].max() for row in group)
        title, names = describe(group)
        for row, label, colour in zip(group, names, COLOURS, strict=False):
            curve = _curve(results, row, epochs)
            draw_curve(curves, curve, curve["updates"], label, color=colour)
        of = "" if epochs == experiment.epochs else f" of {experiment.epochs}"
        curves.set_title(f"{title}: {epochs}{of} epochs", fontsize=9)
        _finish(curves, experiment, "Updates of each replica")
        curves.legend(loc="best")
        _compare_tests(tests, experiment, results, group, names, epochs)
    return figure


def _compare_tests(
    axes: Axes, experiment: Experiment, results: Results, group: Sequence[Row], names: Sequence[str], epochs: int
) -> None:
    rows = results.rows[(results.rows["seed"] == SEED) & (results.rows["epochs"] == epochs)].set_index("id")
    ours = [100 * rows["mean_over_ranks"].get(row.id, math.nan) for row in group]
    axes.plot(names, ours, "o", color=COLOURS[0], label=f"ours, {epochs} epochs")
    theirs = [100 * published(results, row.id)[0] for row in group]
    axes.plot(names, theirs, "o", color=COLOURS[0], mfc="none", label=f"thesis, {experiment.epochs} epochs")
    axes.set_ylabel("Test accuracy (%), mean")
    axes.margins(x=0.15, y=0.4)
    # inside the panel, the legend's markers would look like results
    axes.legend(loc="upper center", bbox_to_anchor=(0.5, -0.1), ncols=2, borderaxespad=0)
    axes.set_title("test accuracy after the last epoch", fontsize=9)


def _first_seed(results: Results) -> list[Row]:
    """Return the rows that have curves for the thesis' seed."""
    ids = results.curves.loc[results.curves["seed"] == SEED, "id"].unique()
    return sorted(map(parse, ids), key=lambda row: row.place)


def _main_rows(results: Results) -> list[Row]:
    """Return the rows outside the sweeps: one for each method, number of workers and probability."""
    return [row for row in _first_seed(results) if row.period == 1 and row.alpha in (None, DEFAULT_ALPHA)]


def _curve(results: Results, row: Row, epochs: int | None = None) -> pd.DataFrame:
    """Return the first ``epochs`` epochs of the row's shortest run that has as many; None for its longest run."""
    curves = results.curves[(results.curves["id"] == row.id) & (results.curves["seed"] == SEED)]
    lengths = curves["epochs"].unique()
    length = max(lengths) if epochs is None else min(length for length in lengths if length >= epochs)
    return curves[curves["epochs"] == length].sort_values("updates").head(epochs or length)


def _panels(number: int) -> tuple[Figure, Sequence[Axes]]:
    columns = 1 if number == 1 else 2
    lines = math.ceil(number / columns)
    figure = plots.new_figure(max(5.6, 4.0 * columns), 2.8 * lines + 0.7)
    return figure, [figure.add_subplot(lines, columns, n + 1, ylabel="Validation accuracy (%)") for n in range(number)]


def _style(row: Row) -> dict[str, Any]:
    return {"color": _METHOD_COLOURS[row.method], "ls": _RATE_STYLES.get(row.rate, "-")}


def draw_curve(axes: Axes, curve: pd.DataFrame, x: pd.Series, label: str, **style: Any) -> None:
    axes.plot(x, 100 * curve["mean"], label=label, **style)
    draw_band(axes, x, 100 * curve["min"], 100 * curve["max"], style["color"])


def _finish(axes: Axes, experiment: Experiment, abscissa: str) -> None:
    axes.set_xlabel(abscissa)
    ends = [float(line.get_ydata()[-1]) for line in axes.lines if len(line.get_ydata())]  # type: ignore[arg-type,index]
    if experiment.name in _SHOWN_FROM:
        top = max(max(ends) + 0.25, axes.dataLim.ymax + 0.1)
        axes.set_ylim(min(_SHOWN_FROM[experiment.name], *(end - 1.0 for end in ends)), top)


def _legend(figure: Figure, axes: Axes, *, columns: int, title: str) -> None:
    handles, labels = axes.get_legend_handles_labels()
    once = dict(zip(labels, handles, strict=True))
    figure.legend(once.values(), once.keys(), loc="outside lower center", ncols=columns, title=title)
