"""``lightning-gossip report``: compare runs in plots and a table.

pandas and tbparse read the runs. matplotlib draws the PNG plots, and plotly the page. If one of these two is missing,
the other output is still written.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from lightning_gossip.arguments import make_folder
from lightning_gossip.tools.event_files import Run, UnreadableRunError, find_runs, read_run
from lightning_gossip.tools.extras import without_missing
from lightning_gossip.tools.report import curves as report_plots

# column of the CSV file, heading in the printed and Markdown tables, number format in these tables
_COLUMNS = (
    ("run", "run", "{}"),
    ("strategy", "strategy", "{}"),
    ("evaluated", "evaluated", "{}"),
    ("ranks", "ranks", "{:.0f}"),
    ("updates", "updates", "{:.0f}"),
    ("seconds", "time (s)", "{:.1f}"),
    ("val_accuracy_percent", "val. accuracy (%)", "{:.2f}"),
    ("val_accuracy_percent_min", "min", "{:.2f}"),
    ("val_accuracy_percent_max", "max", "{:.2f}"),
    ("val_loss", "val. loss", "{:.4g}"),
    ("train_loss", "training loss", "{:.4g}"),
    ("test_accuracy_percent", "test accuracy (%)", "{:.2f}"),
    ("test_loss", "test loss", "{:.4g}"),
    ("consensus_distance", "consensus distance", "{:.3g}"),
    ("bytes_sent_per_rank", "sent by a rank (MB)", "{:.4g}"),
    ("wait_seconds_per_step", "waiting in a step (ms)", "{:.3g}"),
    ("staleness", "staleness", "{:.3g}"),
)
WORDS = {heading for _, heading, form in _COLUMNS if form == "{}"}
"""Headings of columns with text."""
_MARKUP = re.compile(r"[\\|$*`<\[~]|(?<![^\W_])_|_(?![^\W_])")  # an underscore within a word is none
_SCALE = {"bytes_sent_per_rank": 1e-6, "wait_seconds_per_step": 1e3}


def write_report(
    paths: Sequence[Path], out: Path, accuracy_tag: str | None = None, loss_tag: str | None = None
) -> list[Path]:
    """Compare runs in PNG plots, in ``report.html`` with all plots, in ``summary.csv`` and in ``summary.md``.

    Runs that cannot be read are listed on stderr.

    Args:
        paths: run folders, or folders that contain some.
        out: folder for the results; created if it does not exist.
        accuracy_tag: tag of the accuracy curves; ``None`` finds it by its name in each run.
        loss_tag: tag of the loss curves, likewise.

    Returns:
        The written files; empty if no run could be read.

    Raises:
        ValueError: if ``out`` cannot be a folder.
    """
    runs = read_runs(paths)
    if not runs:
        return []
    for tag in filter(None, (accuracy_tag, loss_tag)):
        if not any(len(run.last(tag)) for run in runs.values()):
            known = ", ".join(sorted(set().union(*(run.tags for run in runs.values()))))
            _complain(f"no run has the tag {tag!r}; there are: {known}")
    make_folder("out", out)
    written: list[Path] = []
    results = [plot for plot in report_plots.accuracy_and_loss(runs, accuracy_tag, loss_tag) if plot.curves]
    network = [plot for plot in report_plots.network(runs) if plot.curves]
    by_traffic = (report_plots.against_traffic(result, runs) for result in results)
    network[:0] = [plot for plot in by_traffic if plot.curves]
    with without_missing("report", "the PNG plots are left out"):
        from lightning_gossip.tools.report.png import draw

        for plot in results:
            written += [draw(plot, runs, out, against=against) for against in ("step", "seconds")]
        written += [draw(plot, runs, out) for plot in network]
    table = pd.DataFrame([row for label, run in runs.items() for row in rows_of(label, run, accuracy_tag, loss_tag)])
    table = table.dropna(axis="columns", how="all")
    table.to_csv(out / "summary.csv", index=False)
    (out / "summary.md").write_text(as_markdown(table), encoding="utf-8")
    with without_missing("report", "report.html is left out"):
        from lightning_gossip.tools.report.page import write_page

        written.append(write_page([*results, *network], runs, cells_of(table), WORDS, out / "report.html"))
    return [*written, out / "summary.csv", out / "summary.md"]


def read_runs(paths: Sequence[Path]) -> dict[str, Run]:
    """Return the runs in ``paths`` without repetitions, by their label for legends. Unreadable ones go to stderr."""
    runs: dict[Path, Run] = {}
    for path in paths:
        try:
            folders = list(find_runs(path))
        except (UnreadableRunError, OSError) as error:
            _complain(f"skipped {path}: {error}")
            continue
        if not folders:
            _complain(f"skipped {path}: no event files")
        for folder in folders:
            if folder.resolve() in runs:
                continue
            try:
                run = read_run(folder)
            except (UnreadableRunError, OSError) as error:
                _complain(f"skipped {folder}: {error}")
                continue
            expected = run.metadata.get("world_size")
            if isinstance(expected, int) and expected > len(run.ranks):
                _complain(f"{folder}: found logs of only {len(run.ranks)} of {expected} ranks")
            runs[folder.resolve()] = run
    return {_label(path, list(runs), part): part for path, run in runs.items() for part in run.for_report()}


def rows_of(label: str, run: Run, accuracy_tag: str | None = None, loss_tag: str | None = None) -> list[dict[str, Any]]:
    """Return the :func:`final_numbers` of a run, in a row for each model that it has validated or tested."""
    whole = final_numbers(label, run, accuracy_tag, loss_tag)
    rows = []
    for model, part in run.by_model().items():
        results = _results(part, accuracy_tag, loss_tag)
        if not all(map(np.isnan, results.values())):
            rows.append(whole | {"evaluated": model or None} | results)
    return rows or [whole]


def final_numbers(label: str, run: Run, accuracy_tag: str | None = None, loss_tag: str | None = None) -> dict[str, Any]:
    """Return one row of the table: the last value of each rank, averaged over ranks; nan if nothing was logged."""
    gossip = "gossip" if "gossip/bytes_sent" in run.tags else "downpour"
    logged = pd.concat(run.ranks.values())
    numbers = {
        "run": label,
        "strategy": run.strategy or None,
        "evaluated": run.evaluated or None,
        "ranks": len(run.ranks),
        "updates": _updates(logged),
        "seconds": logged["seconds"].max(),
        "train_loss": _mean(run.last(None if loss_tag else run.training_loss_tag())),
        "consensus_distance": _mean(run.last("gossip/consensus_distance")),
        "bytes_sent_per_rank": _mean(run.last(f"{gossip}/bytes_sent")),
        "wait_seconds_per_step": _mean(logged.loc[logged["tag"] == f"{gossip}/wait_seconds", "value"].to_numpy()),
        "staleness": _mean(logged.loc[logged["tag"] == "downpour/staleness", "value"].to_numpy()),
    }
    numbers |= _results(run, accuracy_tag, loss_tag)
    return {name: numbers[name] for name, _, _ in _COLUMNS}


def _results(run: Run, accuracy_tag: str | None, loss_tag: str | None) -> dict[str, float]:
    """Return the columns of :func:`final_numbers` that depend on the evaluated model."""
    validation = _percent(run.last(accuracy_tag or run.validation_tag("acc")))
    return {
        "val_accuracy_percent": _mean(validation),
        "val_accuracy_percent_min": validation.min(initial=np.inf) if len(validation) else np.nan,
        "val_accuracy_percent_max": validation.max(initial=-np.inf) if len(validation) else np.nan,
        "val_loss": _mean(run.last(loss_tag or run.validation_tag("loss"))),
        "test_accuracy_percent": _mean(_percent(run.last(run.test_tag("acc")))),
        "test_loss": _mean(run.last(run.test_tag("loss"))),
    }


def _updates(logged: pd.DataFrame) -> int:
    """Return the number of updates up to the last logged one.

    During ``fit`` Lightning logs the index of the last update, counted from 0; afterwards it logs their number.
    Only the tags of ``GossipMonitor`` are certain to be logged during ``fit``.
    """
    within = logged.loc[logged["tag"].str.match("gossip/|downpour/"), "step"] + 1
    return int(max(logged["step"].max(), within.max() if len(within) else 0))


def as_markdown(table: pd.DataFrame) -> str:
    """Return the table of :func:`final_numbers` in Markdown, followed by an explanation of its columns."""
    head, *rows = cells_of(table)
    lines = [
        "| " + " | ".join(head) + " |",
        "|" + "|".join(" --- " if heading in WORDS else " ---: " for heading in head) + "|",
    ]
    lines += ["| " + " | ".join(_MARKUP.sub(r"\\\g<0>", cell) for cell in row) + " |" for row in rows]
    lines += [
        "",
        "Updates is the last logged optimizer step. Accuracy, loss, consensus distance and traffic are each rank's last"
        " value, averaged over the ranks; min and max are taken over the ranks. Waiting time and staleness are averaged"
        " over all logged steps and ranks.",
    ]
    return "\n".join(lines) + "\n"


def cells_of(table: pd.DataFrame) -> list[list[str]]:
    """Return the table of :func:`final_numbers` as text: the headings, then the rows."""
    columns = [column for column in _COLUMNS if column[0] in table]
    rows = [[_cell(row[name], form, _SCALE.get(name, 1.0)) for name, _, form in columns] for _, row in table.iterrows()]
    return [[heading for _, heading, _ in columns], *rows]


def _cell(value: Any, form: str, scale: float) -> str:
    if isinstance(value, str):
        return value
    return "–" if pd.isna(value) else form.format(value * scale)


def _label(path: Path, paths: list[Path], run: Run) -> str:
    """Return a label for a run: the part of its path that differs from the others, its prefix and its strategy."""
    common = os.path.commonpath([other.parent for other in paths])
    name = os.path.relpath(path, common) + (f", {run.prefix[:-1]}" if run.prefix else "")
    strategy = run.strategy.removesuffix("Strategy")
    return f"{name} ({strategy})" if strategy else name


def _percent(values: np.ndarray) -> np.ndarray:
    return values * 100.0 if len(values) and np.nanmax(values) <= 1.0 else values


def _mean(values: np.ndarray) -> float:
    return float(np.mean(values)) if len(values) else float("nan")


def _complain(message: str) -> None:
    print(f"lightning-gossip report: {message}", file=sys.stderr)
