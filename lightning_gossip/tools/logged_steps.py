"""What the steps in event files mean: which values a resume has abandoned, and at which update each was logged.

The logger records each resume, and the evaluated model (:mod:`lightning_gossip.monitoring.fit_records`).

A script may log at any step, as with ``self.log("step", epoch)``. Only the tags of ``GossipMonitor``, and the ``epoch``
that Lightning adds, are known to count updates. Wall times relate the other tags to these.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import pandas as pd

Record = Mapping[str, Any]
"""A record of the logger, with the ``time`` and the ``step`` of its event."""


@dataclass
class _Fit:
    """One ``fit`` of one rank.

    Attributes:
        start: the record of its start.
        training: a number that it shares with the fit whose checkpoint it has resumed.
        steps: the records of its steps.
        end: the time at which the next fit started.
    """

    start: Record
    training: int
    steps: list[Record]
    end: float = math.inf


def without_abandoned(
    scalars: Mapping[int, pd.DataFrame], records: Mapping[int, Sequence[Record]]
) -> dict[int, pd.DataFrame]:
    """Return each rank's scalars without those that a fit logged after a checkpoint that was later resumed."""
    records = {rank: _with_progress(own) for rank, own in records.items()}
    of_rank_zero = [record for each in records.values() for record in each if "ranks" in record]
    kept = {}
    for rank, frame in scalars.items():
        missed = [record for record in of_rank_zero if rank not in record["ranks"]]
        for first, end in _abandoned_times([*records[rank], *missed]):
            frame = frame[~frame["wall_time"].between(first, end, inclusive="left")]
        if len(frame):
            kept[rank] = frame
    return kept


def _with_progress(records: Sequence[Record]) -> list[Record]:
    """Add ``has_step`` to a rank's records. A resume that fails at its start, or trains no step, abandons nothing."""
    of_fits = (record for record in records if record["lightning_gossip"] in ("fit", "step"))
    pairs = pairwise([*sorted(of_fits, key=lambda record: record["time"]), {}])
    return [{**record, "has_step": following.get("lightning_gossip") == "step"} for record, following in pairs]


def _abandoned_times(records: Sequence[Record]) -> list[tuple[float, float]]:
    """Return the spans of wall time in which a rank logged values that a later resume has abandoned."""
    fits: list[_Fit] = []
    spans = []
    for record in sorted(records, key=lambda record: record["time"]):
        if record["lightning_gossip"] == "step" and fits:
            fits[-1].steps.append(record)
        elif record["lightning_gossip"] == "fit":
            if fits:
                fits[-1].end = record["time"]
            training = next((fit.training for fit in reversed(fits) if resumes(record, fit.start)), len(fits))
            for fit in fits:
                # a checkpoint can be saved before or after the values of its own step, so these stay
                later = [step["time"] for step in fit.steps if step["step"] > record["step"]]
                if fit.training == training and later and record["has_step"]:
                    spans.append((later[0], fit.end))
            fits.append(_Fit(record, training, []))
    return spans


def resumes(start: Record, earlier: Record) -> bool:
    """Whether a fit has the prefix of an earlier one, and resumes a checkpoint from that fit's directories."""
    return bool(start["prefix"] == earlier["prefix"] and start["resumed_from"] == earlier["saves_to"])


def evaluated_models(frame: pd.DataFrame, records: Sequence[Record], unrecorded: str) -> np.ndarray:
    """Return for each of a rank's scalars the model that was recorded last before it, or else ``unrecorded``."""
    of_models = (record for record in records if record["lightning_gossip"] == "model")
    ordered = sorted(of_models, key=lambda record: record["time"])
    times = [record["time"] for record in ordered]
    models = np.array([unrecorded, *(record["model"] for record in ordered)])
    return models[np.searchsorted(times, frame["wall_time"], side="right")]


def at_updates(frame: pd.DataFrame, validated: Collection[str]) -> pd.DataFrame:
    """Return a rank's table with updates in place of the steps of tags that count something else.

    The update is interpolated by time. It is exact for the ``validated`` tags, after which ``GossipMonitor`` logs.
    """
    counts_updates = frame["tag"].str.match("gossip/|downpour/|epoch$")
    known = frame[counts_updates & (frame["step"] > 0)].sort_values("seconds")
    if known.empty:
        return frame
    times = np.r_[0, known["seconds"]]
    updates = np.r_[0, known["step"], np.inf]
    is_monitors = np.r_[False, known["tag"] != "epoch", False]
    tables = [frame[counts_updates]]
    for tag, table in frame[~counts_updates].groupby("tag"):
        following = np.searchsorted(times, table["seconds"]).clip(1)
        low, high = np.sort([updates[following - 1], updates[following]], axis=0)
        steps = table["step"].to_numpy()
        if np.mean((steps < low - 1) | (steps > high + 1)) >= 0.5:
            is_exact = (tag in validated) & is_monitors[following] & (np.diff(following, append=-1) != 0)
            steps = np.where(is_exact, updates[following], np.interp(table["seconds"], times, updates[:-1]))
        tables.append(table.assign(step=steps))
    return pd.concat(tables).sort_values(["tag", "step", "seconds"], ignore_index=True)
