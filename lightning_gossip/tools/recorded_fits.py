"""The fits that a run's logger has recorded (:mod:`lightning_gossip.monitoring.fit_records`), and how each ended."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from lightning_gossip.formats.run_folders import fit_record
from lightning_gossip.tools.logged_steps import Record, resumes


@dataclass(frozen=True)
class RecordedFit:
    """One ``fit`` on all ranks.

    Attributes:
        start: the record of its start.
        updates: the number of updates, with those before a resume; up to the last logged one if it has not finished.
        has_finished: None if its release recorded no ends. ``updates`` may then be one too many.
    """

    start: Record
    updates: int
    has_finished: bool | None

    def continues(self, earlier: RecordedFit) -> bool:
        """Whether this fit has resumed a checkpoint of the ``earlier`` one."""
        return resumes(self.start, earlier.start) and self.start["run"] == earlier.start["run"]


def recorded_fits(records: Mapping[int, Sequence[Record]]) -> tuple[RecordedFit, ...]:
    """Return the fits in the ``records`` of each rank, in order, without those that failed before their first log."""
    of_rank_zero = (record for own in records.values() for record in own if "ranks" in record)
    starts = sorted(map(fit_record, of_rank_zero), key=_time_of)
    fits = []
    for start, following in pairwise([*starts, {"time": math.inf}]):
        of_ranks = (_last_progress(own, start["time"], following["time"]) for own in records.values())
        lasts = [record for record in of_ranks if record is not None]
        ends = [record["step"] for record in lasts if record["lightning_gossip"] == "end"]
        if ends:  # on any rank, because the others may have been lost
            fits.append(RecordedFit(start, max(ends), has_finished=True))
        elif lasts:
            updates = max(record["step"] for record in lasts) + 1
            fits.append(RecordedFit(start, updates, has_finished=False if start["records_end"] else None))
    return tuple(fits)


def _last_progress(records: Sequence[Record], begin: float, end: float) -> Record | None:
    """Return a rank's last record of a step or an end between two times. A further ``fit`` may follow an end."""
    of_progress = (record for record in records if record["lightning_gossip"] in ("step", "end"))
    within = [record for record in of_progress if begin <= record["time"] < end]
    return max(reversed(within), key=_time_of, default=None)


def _time_of(record: Record) -> float:
    return float(record["time"])
