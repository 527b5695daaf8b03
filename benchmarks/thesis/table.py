"""Markdown table of an experiment's rows and the published ones."""

import math

import pandas as pd

from benchmarks.shared.tables import markdown
from benchmarks.thesis.results import Results
from benchmarks.thesis.rows import Experiment, parse

_OURS = ("row", "seed", "ours: mean (min–max)", "consensus")
_THEIRS = ("thesis: mean", "consensus", "difference: mean", "consensus")
_BYTES = "sent by a worker (GB)"


def in_order(rows: pd.DataFrame) -> pd.DataFrame:
    """Return the rows by workers, then from the most communication to the least, then by seed."""
    places = [(*parse(row_id).place, seed) for row_id, seed in zip(rows["id"], rows["seed"], strict=True)]
    return rows.iloc[sorted(range(len(rows)), key=places.__getitem__)]


def published(results: Results, row_id: str) -> tuple[float, float]:
    """Return the thesis' test accuracies: mean over the replicas (or rank 0's if only that is known), and
    the consensus model's; nan for unknown values."""
    if row_id not in results.reference.index:
        return math.nan, math.nan
    row = results.reference.loc[row_id]
    mean = row["rank0_test_accuracy"] if pd.isna(row["mean_over_ranks"]) else row["mean_over_ranks"]
    return float(mean), float(row["consensus_test_accuracy"])


def as_markdown(experiment: Experiment, results: Results) -> str:
    """Return a table for each number of epochs; test accuracies in percent, differences in points."""
    base = experiment.baseline
    compared = (
        _THEIRS if base is None else (f"ours − {base}: mean", "consensus", f"thesis − {base}: rank 0", "consensus")
    )
    head = [*_OURS, *(compared if results.compared else ()), _BYTES]
    lines = [f"## {experiment.title}", ""]
    for epochs, rows in sorted(results.rows.groupby("epochs"), key=lambda group: -group[0]):
        whole = epochs == experiment.epochs
        lines += [f"### {epochs} epochs" + ("" if whole else f", of {experiment.epochs} in the whole rows"), ""]
        cells = (_cells(results, row, whole, base) for _, row in in_order(rows).iterrows())
        lines += markdown(head, cells, words=(0, 2))
        lines += [""]
    lines += [
        "Test accuracy in percent: mean, smallest and largest of the replicas, and of their mean, the consensus model."
        + (" Differences in points, where the thesis trained for as many epochs." if results.compared else "")
        + " Bytes are counted, and computed for all-reduce: a ring sends 2 N (n - 1) / n a step, N the gradients' bytes"
        " and n the workers.",
    ]
    return "\n".join(lines) + "\n"


def distances(results: Results, row: pd.Series, baseline: str) -> list[float]:
    """Return a row's mean and consensus accuracy less those of ``baseline``, over all its seeds; then the thesis'."""
    base = results.rows[(results.rows["id"] == baseline) & (results.rows["epochs"] == row["epochs"])]
    ours = [row[column] - base[column].mean() for column in ("mean_over_ranks", "consensus_test_accuracy")]
    pairs = zip(published(results, row["id"]), published(results, baseline), strict=True)
    return ours + [theirs - of_baseline for theirs, of_baseline in pairs]


def _cells(results: Results, row: pd.Series, whole: bool, baseline: str | None) -> list[str]:
    """Return a row's cells, one for each column of the table."""
    mean, consensus = row["mean_over_ranks"], row["consensus_test_accuracy"]
    sent = row["bytes_sent_per_rank"] / 1e9
    compared = []
    if baseline is not None:
        compared = [percent(each if whole else math.nan, "+.2f") for each in distances(results, row, baseline)]
    elif results.compared:
        theirs = published(results, row["id"]) if whole else (math.nan, math.nan)
        differences = (ours - other for ours, other in zip((mean, consensus), theirs, strict=True))
        compared = [*map(percent, theirs), *(percent(difference, "+.2f") for difference in differences)]
    return [
        row["id"],
        f"{row['seed']}",
        f"{percent(mean)} ({percent(row['min_over_ranks'])}–{percent(row['max_over_ranks'])})",
        percent(consensus),
        *compared,
        f"{sent:.2f}" if 0 < sent < 0.1 else f"{sent:.1f}",
    ]


def percent(value: float, form: str = ".2f") -> str:
    return "–" if math.isnan(value) else format(100 * value, form)
