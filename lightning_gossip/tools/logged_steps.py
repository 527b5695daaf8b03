"""What the steps in event files mean: which values a resume has abandoned, and at which update each was logged.

A script may log at any step, as with ``self.log("step", epoch)``. Only the tags of ``GossipMonitor``, and the ``epoch``
that Lightning adds, are known to count updates. Wall times relate the other tags to these.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

import numpy as np
import pandas as pd

_PROGRESS = re.compile(r"(.*-|)(?:epoch|(?:gossip|downpour)/bytes_sent)")  # after the logger's prefix


def without_abandoned(files: Mapping[int, Sequence[pd.DataFrame]]) -> dict[int, pd.DataFrame]:
    """Join the tables of each rank's event files, without what was logged after a checkpoint that was resumed."""
    kept: dict[int, pd.DataFrame] = {}
    in_order = sorted(((rank, new) for rank in files for new in files[rank]), key=lambda f: f[1]["wall_time"].min())
    for rank, new in in_order:
        if rank not in kept:
            kept[rank] = new
            continue
        old, resumed = kept[rank], new["wall_time"].min()
        absent = [other for other in kept if all(file["wall_time"].max() < resumed for file in files[other])]
        for tag, steps in new.groupby("tag")["step"]:
            repeated = old[(old["tag"] == tag) & (old["step"] >= steps.min())]
            # an evaluation abandons nothing: it logs at the last step, or at step 0 with a new Trainer
            if steps.max() == 0 or not (repeated["step"] > steps.min()).any():
                continue
            kept[rank] = kept[rank][(kept[rank]["tag"] != tag) | (kept[rank]["step"] < steps.min())]
            if progress := _PROGRESS.fullmatch(str(tag)):  # also drop the tags and the ranks that do not log again
                for each in (rank, *absent):
                    is_later = kept[each]["wall_time"] >= repeated["wall_time"].min()
                    kept[each] = kept[each][~(is_later & kept[each]["tag"].str.startswith(progress[1]))]
        kept[rank] = pd.concat([kept[rank], new], ignore_index=True)
    return {rank: kept[rank] for rank in sorted(kept) if len(kept[rank])}


def at_updates(frame: pd.DataFrame, validated: Collection[str]) -> pd.DataFrame:
    """Return a rank's table with updates in place of the steps of tags that count something else.

    The update is interpolated by time. It is exact for the ``validated`` tags, after which ``GossipMonitor`` logs.
    """
    counts_updates = frame["tag"].str.match("gossip/|downpour/|epoch$")
    known = frame[counts_updates & (frame["step"] > 0)].sort_values("seconds")
    if known.empty:
        return frame
    times, updates = np.r_[0, known["seconds"]], np.r_[0, known["step"], np.inf]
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
