"""Compares each run with its baseline: the difference of its results, and the ratios of traffic, updates and time."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pandas as pd

from lightning_gossip.tools.event_files import Run
from lightning_gossip.tools.report.groups import Group, seed_of
from lightning_gossip.tools.report.numbers import (
    BASELINE_LABEL,
    COMPARED,
    RESULTS,
    TIME_RATIO,
    TRAFFIC,
    TRAFFIC_RATIO,
    UPDATE_RATIO,
    difference_of,
    final_values,
    metric_column,
)
from lightning_gossip.tools.report.pairing import Pairing

BASELINE = "baseline"
PAIRED = "paired"
UNPAIRED = "unpaired"


class Cost(NamedTuple):
    """What a run has needed to reach a value: infinite if it has not, and nan if that is unknown."""

    updates: float
    seconds: float


@dataclass(frozen=True)
class Target:
    """The quantity in which runs race to the baseline's final value.

    Attributes:
        column: its name in the table of runs.
        tag: its tag, if the user has given one.
    """

    column: str
    tag: str | None = None

    def cost(self, run: Run, model: str, value: float) -> Cost:
        """Return the updates and the time up to the first evaluation that reaches ``value``."""
        curve = self._curve(run.by_model().get(model, run))
        if curve is None or np.isnan(value):
            return Cost(np.nan, np.nan)
        rounding = 1e-6 * abs(value)  # of event files
        if self.column == "val_accuracy_percent":
            percent = curve["mean"] * (100.0 if curve["high"].max() <= 1 else 1.0)
            reached = percent >= value - rounding
        else:
            reached = curve["mean"] <= value + rounding
        if not reached.any():
            return Cost(np.inf, np.inf)
        first = curve[reached].iloc[0]
        updates = first["step"] + 1  # during `fit`, Lightning logs the index of the last update
        if run.has_finished:
            updates = min(updates, run.fits[-1].updates)  # afterwards, it logs their number
        return Cost(float(updates), float(first["seconds"]))

    def _curve(self, run: Run) -> pd.DataFrame | None:
        if self.column == "train_loss":
            return run.curve(run.training_loss_tag())
        quantity = "loss" if self.column == "val_loss" else "acc"
        return run.evaluations(self.tag or run.validation_tag(quantity))


def target_of(table: pd.DataFrame, pairing: Pairing, accuracy_tag: str | None, loss_tag: str | None) -> Target | None:
    """Return the first of validation accuracy, validation loss and training loss that a baseline has logged."""
    own = table[table["group"].isin([baseline.label for baseline in pairing.baselines.values()])]
    targets = (Target("val_accuracy_percent", accuracy_tag), Target("val_loss", loss_tag), Target("train_loss"))
    return next((each for each in targets if each.column in own and own[each.column].notna().any()), None)


def compared(
    table: pd.DataFrame,
    groups: Sequence[Group],
    pairing: Pairing,
    target: Target | None,
    metrics: Sequence[str],
    *,
    time_ratio: bool,
) -> pd.DataFrame:
    """Return the table of runs with the columns that compare each run with its baseline's run of the same seed.

    The runs of a group that has no seed in common with the baseline are compared with the baseline's mean.

    Args:
        time_ratio: whether to compare the times of runs on one host too, whose replicas compete for its cores.
    """
    runs = {label: run for group in groups for label, run in group.runs.items()}
    rows = final_values(table).assign(
        run=table["run"],
        model=table.get("evaluated", pd.Series("", table.index)).fillna(""),
        seed=[seed_of(runs[label]) for label in table["run"]],
    )
    rows = rows[[runs[label].has_finished is not False for label in table["run"]]]
    results = [name for name in (*RESULTS, *(metric_column(tag).name for tag in metrics)) if name in table]
    is_baseline = table["group"].isin([baseline.label for baseline in pairing.baselines.values()])
    found: dict[int, dict[str, float | str]] = {index: {COMPARED: BASELINE} for index in table.index[is_baseline]}
    labels = table.loc[rows.index, "group"]
    for label, baseline in pairing.baselines.items():
        own = rows[labels == label]
        references = rows[labels == baseline.label]
        is_paired = own["seed"].isin(references["seed"].dropna()).any()
        for index, row in own.iterrows():
            partners = references[references["seed"] == row["seed"]] if is_paired else references
            partners = _of_model(partners, row["model"])
            found[index] = {COMPARED: PAIRED if is_paired else UNPAIRED, BASELINE_LABEL: baseline.label}
            found[index] |= {difference_of(name): row[name] - partners[name].mean() for name in results}
            if TRAFFIC.name in rows:
                found[index][TRAFFIC_RATIO.name] = _ratio(row[TRAFFIC.name], partners[TRAFFIC.name].mean())
            if target is not None:
                ratios = _cost_ratios(row, partners, runs, target)
                found[index][UPDATE_RATIO.name] = ratios.updates
                if time_ratio or _has_several_hosts(runs[row["run"]]):
                    found[index][TIME_RATIO.name] = ratios.seconds
    return table.join(pd.DataFrame.from_dict(found, orient="index").dropna(axis="columns", how="all"))


def _of_model(rows: pd.DataFrame, model: str) -> pd.DataFrame:
    """Return the rows of this evaluated model, or else the first row of each run."""
    alike = rows[rows["model"] == model]
    return alike if len(alike) else rows.drop_duplicates("run")


def _has_several_hosts(run: Run) -> bool:
    starts = (*run.metadata.get("earlier", ()), run.metadata)  # a later script may only have evaluated
    return any(len(start.get("hosts", ())) > 1 for start in starts)


def _cost_ratios(row: pd.Series, partners: pd.DataFrame, runs: Mapping[str, Run], target: Target) -> Cost:
    """Return a run's cost of the final value of its ``partners``, over the cost at which these first reached it."""
    own = target.cost(runs[row["run"]], row["model"], partners[target.column].mean())
    costs = [target.cost(runs[each["run"]], each["model"], each[target.column]) for _, each in partners.iterrows()]
    theirs = pd.DataFrame(costs, columns=Cost._fields, dtype=float).mean()
    return Cost(_ratio(own.updates, theirs["updates"]), _ratio(own.seconds, theirs["seconds"]))


def _ratio(value: float, reference: float) -> float:
    return value / reference if 0 < reference < np.inf else np.nan
