"""Compares each run with a baseline, such as DDP: the difference of its results, and the ratios of traffic and time."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import pandas as pd

from lightning_gossip.tools.event_files import Run
from lightning_gossip.tools.report.groups import Group, seed_of
from lightning_gossip.tools.report.numbers import (
    COMPARED,
    RESULTS,
    TIME_RATIO,
    TRAFFIC,
    TRAFFIC_RATIO,
    difference_of,
    final_values,
    metric_column,
)

BASELINE = "baseline"
PAIRED = "paired"
UNPAIRED = "unpaired"


@dataclass(frozen=True)
class Target:
    """The quantity in which runs race to the baseline's final value.

    Attributes:
        column: its name in the table of runs.
        tag: its tag, if the user has given one.
    """

    column: str
    tag: str | None = None

    def seconds(self, run: Run, model: str, value: float) -> float:
        """Return the time of the first evaluation that reaches ``value``: infinite if none does, nan without any."""
        curve = self._curve(run.by_model().get(model, run))
        if curve is None or np.isnan(value):
            return np.nan
        rounding = 1e-6 * abs(value)  # of event files
        if self.column == "val_accuracy_percent":
            percent = curve["mean"] * (100.0 if curve["high"].max() <= 1 else 1.0)
            reached = percent >= value - rounding
        else:
            reached = curve["mean"] <= value + rounding
        return float(curve["seconds"][reached].iloc[0]) if reached.any() else np.inf

    def _curve(self, run: Run) -> pd.DataFrame | None:
        if self.column == "train_loss":
            return run.curve(run.training_loss_tag())
        quantity = "loss" if self.column == "val_loss" else "acc"
        return run.evaluations(self.tag or run.validation_tag(quantity))


def baselines_among(groups: Sequence[Group], given: str | None) -> list[Group]:
    """Return the one group whose label or name is ``given``; for None, all groups of DDP.

    Raises:
        ValueError: if ``given`` fits no group, or several.
    """
    if given is None:
        return list(filter(_is_ddp, groups))
    found = [group for group in groups if group.label == given] or [group for group in groups if group.name == given]
    if len(found) != 1:
        labels = "; ".join(repr(group.label) for group in groups)
        raise ValueError(f"the baseline must name one group, got {given!r}; there are: {labels}")
    return found


def _is_ddp(group: Group) -> bool:
    """Whether the logger has recorded DDP for a group, or the user has labelled it so."""
    return group.name == "DDP" or all(run.strategy == "DDPStrategy" for run in group.runs.values())


def target_of(table: pd.DataFrame, baseline: Group, accuracy_tag: str | None, loss_tag: str | None) -> Target | None:
    """Return the first of validation accuracy, validation loss and training loss that the baseline has logged."""
    own = table[table["group"] == baseline.label]
    targets = (Target("val_accuracy_percent", accuracy_tag), Target("val_loss", loss_tag), Target("train_loss"))
    return next((each for each in targets if each.column in own and own[each.column].notna().any()), None)


def compared(
    table: pd.DataFrame, groups: Sequence[Group], baseline: Group, target: Target | None, metrics: Sequence[str]
) -> pd.DataFrame:
    """Return the table of runs with the columns that compare each run with the baseline's run of the same seed.

    The runs of a group that has no seed in common with the baseline are compared with the baseline's mean.
    """
    runs = {label: run for group in groups for label, run in group.runs.items()}
    rows = final_values(table).assign(
        run=table["run"],
        model=table.get("evaluated", pd.Series("", table.index)).fillna(""),
        seed=[seed_of(runs[label]) for label in table["run"]],
    )
    rows = rows[[runs[label].has_finished is not False for label in table["run"]]]
    results = [name for name in (*RESULTS, *(metric_column(tag).name for tag in metrics)) if name in table]
    is_baseline = table["group"] == baseline.label
    references = rows[is_baseline[rows.index]]
    found: dict[int, dict[str, float | str]] = {index: {COMPARED: BASELINE} for index in table.index[is_baseline]}
    for _, own in rows[~is_baseline[rows.index]].groupby(table["group"]):
        is_paired = own["seed"].isin(references["seed"].dropna()).any()
        for index, row in own.iterrows():
            partners = references[references["seed"] == row["seed"]] if is_paired else references
            partners = _of_model(partners, row["model"])
            found[index] = {COMPARED: PAIRED if is_paired else UNPAIRED}
            found[index] |= {difference_of(name): row[name] - partners[name].mean() for name in results}
            if TRAFFIC.name in rows:
                found[index][TRAFFIC_RATIO.name] = _ratio(row[TRAFFIC.name], partners[TRAFFIC.name].mean())
            if target is not None:
                found[index][TIME_RATIO.name] = _time_ratio(row, partners, runs, target)
    return table.join(pd.DataFrame.from_dict(found, orient="index").dropna(axis="columns", how="all"))


def _of_model(rows: pd.DataFrame, model: str) -> pd.DataFrame:
    """Return the rows of this evaluated model, or else the first row of each run."""
    alike = rows[rows["model"] == model]
    return alike if len(alike) else rows.drop_duplicates("run")


def _time_ratio(row: pd.Series, partners: pd.DataFrame, runs: Mapping[str, Run], target: Target) -> float:
    """Return a run's time to the final value of its ``partners``, over the time in which these first reached it."""
    own = target.seconds(runs[row["run"]], row["model"], partners[target.column].mean())
    theirs = [target.seconds(runs[each["run"]], each["model"], each[target.column]) for _, each in partners.iterrows()]
    return _ratio(own, pd.Series(theirs, dtype=float).mean())


def _ratio(value: float, reference: float) -> float:
    return value / reference if 0 < reference < np.inf else np.nan
