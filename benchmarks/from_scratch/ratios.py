"""Losses and speedups of the stored runs, each at its best learning rate."""

import math
from statistics import fmean

import numpy as np

from benchmarks.shared.rows import Row, find


def mean_loss(rows: list[Row]) -> float:
    """Return the mean loss, which is infinite if a run has diverged."""
    loss = fmean(float(row["loss"]) for row in rows)
    return math.inf if math.isnan(loss) else loss


def grouped(rows: list[Row], *columns: str) -> list[list[Row]]:
    """Return the groups of rows that agree in ``columns``."""
    groups: dict[tuple[str, ...], list[Row]] = {}
    for row in rows:
        groups.setdefault(tuple(row[column] for column in columns), []).append(row)
    return list(groups.values())


def tuned(rows: list[Row]) -> list[Row]:
    """Return all seeds of one setting, at the learning rate that was best for the lowest seed."""
    best = min(rows, key=lambda row: (int(row["seed"]), mean_loss([row])))
    return find(rows, {"lr": best["lr"]})


def single_nodes(rows: list[Row]) -> tuple[list[Row], list[Row]]:
    """Return the runs of a single node without the rule, and those with it."""
    alone = find(rows, {"nodes": 1})
    plain = find(alone, {"gain": 0.0})
    return plain, [row for row in alone if row not in plain]


def _cost_at(loss: float, curve: list[tuple[float, float]]) -> float:
    """Interpolate geometrically between pairs of a loss and its cost; NaN outside their range."""
    if not curve:
        return math.nan
    losses, costs = zip(*sorted(curve), strict=True)
    return math.exp(np.interp(loss, losses, list(map(math.log, costs)), left=math.nan, right=math.nan))


def steps_to_reach(loss: float, single_node: list[Row]) -> float:
    """Return the length of a single node's run that ends at ``loss``; NaN outside the range of its stored runs."""
    curve = [(mean_loss(tuned(rows)), int(rows[0]["steps"])) for rows in grouped(single_node, "steps")]
    return _cost_at(loss, [point for point in curve if math.isfinite(point[0])])


def speedup(runs: list[Row], single_node: list[Row]) -> float:
    """Return how many times more steps a single node needs for the loss of ``runs``."""
    return steps_to_reach(mean_loss(runs), single_node) / int(runs[0]["steps"])


def gaps_to_ddp(runs: list[Row], rows: list[Row]) -> list[float]:
    """Return the relative difference of each run's loss to that of DDP with the task's learning rate and its seed."""
    same = ({name: run[name] for name in ("task", "nodes", "work", "seed")} for run in runs)
    ddp = (find(rows, given | {"method": "ddp", "lr": 1.0, "gain": 0.0}) for given in same)
    return [mean_loss([run]) / mean_loss(other) - 1 for run, other in zip(runs, ddp, strict=True) if other]


def with_ddp(rows: list[Row], of_outer_momentum: list[Row]) -> list[Row]:
    """Return ``rows`` and the DDP runs of :mod:`.outer_momentum`, which has further seeds, for :func:`gaps_to_ddp`."""
    settings = {"method": "ddp", "work": "1", "lr": "1", "gain": "0"}
    return [*rows, *(run | settings for run in find(of_outer_momentum, {"recipe": "ddp", "split": "iid"}))]
