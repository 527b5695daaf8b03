"""Data for the tables of a report: the last values of each run, and their mean and spread in each group."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from lightning_gossip.tools.event_files import Run
from lightning_gossip.tools.report.groups import Group
from lightning_gossip.tools.report.traffic import exchanges_of, traffic_of


class Column(NamedTuple):
    """A column with its ``name`` in CSV files, and with the ``heading``, ``scale`` and precision of other tables.

    A column of numbers has either a number of ``decimals`` or of ``significant`` digits.
    """

    name: str
    heading: str
    decimals: int | None = None
    significant: int | None = None
    scale: float = 1.0

    @property
    def is_text(self) -> bool:
        """Whether the cells are no numbers."""
        return self.decimals is None and self.significant is None


COLUMNS = (
    Column("run", "run"),
    Column("strategy", "strategy"),
    Column("evaluated", "evaluated"),
    Column("ranks", "ranks", decimals=0),
    Column("updates", "updates", decimals=0),
    Column("finished", "finished"),
    Column("seconds", "time (s)", decimals=1),
    Column("val_accuracy_percent", "val. accuracy (%)", decimals=2),
    Column("val_accuracy_percent_min", "min", decimals=2),
    Column("val_accuracy_percent_max", "max", decimals=2),
    Column("val_loss", "val. loss", significant=4),
    Column("train_loss", "training loss", significant=4),
    Column("test_accuracy_percent", "test accuracy (%)", decimals=2),
    Column("test_loss", "test loss", significant=4),
    Column("consensus_distance", "consensus distance", significant=3),
    Column("consensus_distance_peak", "peak", significant=3),
    Column("bytes_sent_per_rank", "sent by a rank (MB)", significant=4, scale=1e-6),
    Column("wait_seconds_per_step", "waiting in a step (ms)", significant=3, scale=1e3),
    Column("staleness", "staleness", significant=3),
    Column("bytes_received_per_rank", "received by a rank (MB)", significant=4, scale=1e-6),
    Column("exchange_bytes_per_rank", "of both, in exchanges (MB)", significant=4, scale=1e-6),
    Column("traffic_is", "traffic is"),
)
TRAFFIC = Column("traffic_bytes_per_rank", "traffic (MB)", significant=4, scale=1e-6)
TRAFFIC_RATIO = Column("traffic_ratio", "traffic ratio", significant=2)
UPDATE_RATIO = Column("update_ratio", "update ratio", significant=2)
TIME_RATIO = Column("time_ratio", "time ratio", significant=2)
BASELINE_LABEL = "baseline"
"""The column with the label of the group with which a run is compared."""
COMPARED = "compared"
"""The column that says whether a run belongs to the baseline, or is compared with it by seed or without."""
RESULTS = ("val_accuracy_percent", "val_loss", "train_loss", "test_accuracy_percent", "test_loss")
"""The columns that the table of groups shows, beside the traffic and the metrics that the user names."""
_RESERVED = {column.name for column in (*COLUMNS, TRAFFIC, TRAFFIC_RATIO, UPDATE_RATIO, TIME_RATIO)}
_RESERVED |= {"group", "runs", "model", "seed", COMPARED, BASELINE_LABEL}


def metric_column(tag: str) -> Column:
    """Return the column of a logged metric."""
    return Column(f"{tag} (logged)" if tag in _RESERVED else tag, tag, significant=4)


def difference_of(name: str) -> str:
    """Return the name of the column with the differences from the baseline."""
    return f"{name}_difference"


def setting_column(setting: str) -> Column:
    """Return the column of a setting in the table of groups."""
    return Column(f"setting: {setting}", setting)


def table_of_runs(
    groups: Sequence[Group], accuracy_tag: str | None, loss_tag: str | None, metrics: Sequence[str]
) -> pd.DataFrame:
    """Return the :func:`final_numbers` of all runs, in a row for each model that a run has validated or tested."""
    rows = []
    for group in groups:
        for label, run in group.runs.items():
            whole = final_numbers(label, run, accuracy_tag, loss_tag) | _metrics(run, metrics) | {"group": group.label}
            of_models = []
            for model, part in run.by_model().items():
                results = _results(part, accuracy_tag, loss_tag) | _metrics(part, metrics)
                if not all(map(np.isnan, results.values())):
                    of_models.append(whole | {"evaluated": model or None} | results)
            rows += of_models or [whole]
    table = pd.DataFrame(rows).astype({"ranks": "Int64"})
    return table.loc[:, table.notna().any() | (table.columns == "ranks")]


def final_values(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the numbers in a :func:`table_of_runs`, and the traffic; nan if not finite, or the run is unfinished."""
    numbers = runs.select_dtypes("number").drop(columns="ranks").astype(float).replace([np.inf, -np.inf], np.nan)
    if "bytes_received_per_rank" in numbers:
        numbers[TRAFFIC.name] = numbers["bytes_sent_per_rank"] + numbers["bytes_received_per_rank"]
    if "finished" in runs:
        numbers.loc[runs["finished"] == "no"] = np.nan
    return numbers


def table_of_groups(groups: Sequence[Group], runs: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each group and evaluated model, from the :func:`table_of_runs`.

    Each number X is the mean of the finished runs that have a finite one. ``X_std`` is their sample standard
    deviation, and ``X_count`` their number. The ratios of updates and time are infinite if no run has reached
    the baseline's value.
    """
    numbers = final_values(runs)
    models = runs["evaluated"].fillna("") if "evaluated" in runs else pd.Series("", runs.index)
    by_label = {group.label: group for group in groups}
    rows = []
    for (label, model), own in numbers.groupby([runs["group"], models], sort=False):
        group = by_label[label]
        row: dict[str, Any] = {"group": group.name}
        row |= {setting_column(name).name: value or None for name, value in group.settings.items()}
        row |= {"evaluated": model or None, "runs": len(own)}
        for name, values in own.items():
            row |= {name: values.mean(), f"{name}_std": values.std(), f"{name}_count": values.count()}
        texts = runs.loc[own.index].filter(["traffic_is", COMPARED, BASELINE_LABEL])
        row |= {name: " or ".join(values.dropna().unique()) or None for name, values in texts.items()}
        for name in (UPDATE_RATIO.name, TIME_RATIO.name):
            if name in own and own[name].isna().all():
                row[name] = runs.loc[own.index, name].max()
        rows.append(row)
    return pd.DataFrame(rows)


def final_numbers(label: str, run: Run, accuracy_tag: str | None = None, loss_tag: str | None = None) -> dict[str, Any]:
    """Return one row of the table: the last value of each rank, averaged over ranks; nan if nothing was logged."""
    logged = pd.concat(run.ranks.values())
    waits = logged["tag"] == run.monitor_tag("wait_seconds")
    distances = run.evaluations("gossip/consensus_distance")
    traffic = traffic_of(run)
    exchanges = exchanges_of(run)
    numbers = {
        "run": label,
        "strategy": run.strategy or None,
        "evaluated": run.evaluated or None,
        "ranks": run.world_size,
        "updates": _updates(logged) if run.has_finished is None else run.fits[-1].updates,
        "finished": {True: "yes", False: "no", None: None}[run.has_finished],
        "seconds": logged["seconds"].max(),
        "train_loss": _mean(run.last(None if loss_tag else run.training_loss_tag())),
        "consensus_distance": _mean(run.last("gossip/consensus_distance")),
        "consensus_distance_peak": np.nan if distances is None else distances["mean"].max(),
        "bytes_sent_per_rank": traffic.sent,
        "bytes_received_per_rank": traffic.received,
        "exchange_bytes_per_rank": exchanges.sent + exchanges.received,
        "traffic_is": traffic.kind,
        "wait_seconds_per_step": _mean(logged.loc[waits, "value"].to_numpy()),
        "staleness": _mean(logged.loc[logged["tag"] == "downpour/staleness", "value"].to_numpy()),
    }
    numbers |= _results(run, accuracy_tag, loss_tag)
    return {column.name: numbers[column.name] for column in COLUMNS}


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


def _metrics(run: Run, tags: Sequence[str]) -> dict[str, float]:
    return {metric_column(tag).name: _mean(run.last(tag)) for tag in tags}


def _updates(logged: pd.DataFrame) -> int:
    """Return the number of updates up to the last logged one, for a run whose logger has not recorded it.

    During ``fit`` Lightning logs the index of the last update, counted from 0; afterwards it logs their number.
    Only the tags of ``GossipMonitor`` are certain to be logged during ``fit``.
    """
    within = logged.loc[logged["tag"].str.match("gossip/|downpour/"), "step"] + 1
    return int(max(logged["step"].max(), within.max() if len(within) else 0))


def _percent(values: np.ndarray) -> np.ndarray:
    return values * 100.0 if len(values) and np.nanmax(values) <= 1.0 else values


def _mean(values: np.ndarray) -> float:
    return float(np.mean(values)) if len(values) else float("nan")
