"""The bytes that a rank of a run has sent and received: as ``GossipMonitor`` has logged them, or computed for DDP."""

from dataclasses import dataclass

import numpy as np
import pandas as pd

from lightning_gossip.coordination.traffic import all_reduce_bytes
from lightning_gossip.tools.event_files import Run

COUNTED = "counted"
COMPUTED = "computed"
EXCHANGES_ONLY = "exchanges only"


@dataclass(frozen=True)
class Traffic:
    """The traffic of a run.

    Attributes:
        sent, received: the bytes of the whole run, as the mean over its ranks; nan if they are unknown.
        curve: their sum at each step, with the columns of :meth:`Run.curve` and ``measured``; None if it is unknown.
        kind: how they were found, if they were.
    """

    sent: float = np.nan
    received: float = np.nan
    curve: pd.DataFrame | None = None
    kind: str | None = None


def traffic_of(run: Run) -> Traffic:
    """Return all that is known of a run's traffic."""
    sent = run.monitor_tag("total_bytes_sent")
    if sent in run.tags:
        return _logged(run, sent, run.monitor_tag("total_bytes_received"), COUNTED)
    if run.fits and run.world_size and (gradients := run.fits[-1].start["all_reduced"]):
        return _computed(run, all_reduce_bytes(gradients, run.world_size))
    return exchanges_of(run)


def exchanges_of(run: Run) -> Traffic:
    """Return the part of a run's traffic that its exchanges have caused."""
    return _logged(run, run.monitor_tag("bytes_sent"), run.received_tag(), EXCHANGES_ONLY)


def bytes_at(steps: pd.Series, curve: pd.DataFrame) -> np.ndarray:
    """Interpolate the traffic at ``steps``, which count from 0. After its last value, it grows at its mean rate."""
    known = curve["step"].to_numpy() + 1
    updates = steps.to_numpy() + 1
    return np.interp(updates, [0, *known], [0, *curve["mean"]]) * np.maximum(1, updates / known[-1])


def _logged(run: Run, sent_tag: str, received_tag: str, kind: str) -> Traffic:
    sent = run.curve(sent_tag)
    received = run.curve(received_tag)
    if sent is None:
        return Traffic()
    if received is None:
        return Traffic(run.last(sent_tag).mean(), kind=kind)
    mean_received = bytes_at(sent["step"], received)
    both = sent.assign(**{column: sent[column] + mean_received for column in ("mean", "low", "high")})
    both["measured"] = run.ranks_at(sent_tag, both["step"]) == both["ranks"]
    return Traffic(run.last(sent_tag).mean(), run.last(received_tag).mean(), both, kind)


def _computed(run: Run, per_update: int) -> Traffic:
    """Return the traffic of a rank that sends these bytes in each update, and receives as many."""
    total = run.fits[-1].updates
    updates = np.unique([min(1, total), total])
    seconds = max(frame["seconds"].max() for frame in run.ranks.values())
    both = 2.0 * per_update * updates
    curve = pd.DataFrame({"step": updates - 1.0, "seconds": seconds * updates / max(1, total)})
    curve = curve.assign(mean=both, low=both, high=both, ranks=1, measured=True)
    return Traffic(per_update * total, per_update * total, curve, COMPUTED)
