"""The table of the stored runs: each setting at its best learning rate, compared with DDP and with a single node."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import fields
from statistics import fmean

import numpy as np

from benchmarks.from_scratch.simulation import Case
from benchmarks.shared.rows import Row, find
from benchmarks.shared.tables import spread

HEAD = ("setting", "lr (tried)", "seeds", "loss", "vs DDP", "DDP's bytes / own", "speedup", "vs node with rule")
_SETTING = [field for field in fields(Case) if field.name not in ("lr", "seed")]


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


def steps_to_reach(loss: float, single_node: list[Row]) -> float:
    """Return the length of a single node's run that ends at ``loss``; NaN outside the range of its stored runs."""
    curve = sorted((mean_loss(tuned(rows)), math.log(int(rows[0]["steps"]))) for rows in grouped(single_node, "steps"))
    curve = [point for point in curve if math.isfinite(point[0])]
    if not curve:
        return math.nan
    return math.exp(np.interp(loss, *zip(*curve, strict=True), left=math.nan, right=math.nan))


def speedup(runs: list[Row], single_node: list[Row]) -> float:
    """Return how many times more steps a single node needs for the loss of ``runs``."""
    return steps_to_reach(mean_loss(runs), single_node) / int(runs[0]["steps"])


def wall_clock_speedup(run: Row, single_node: list[Row]) -> float:
    """Return how many times longer a single node takes to reach the loss of a run of :mod:`.wall_clock`."""
    return steps_to_reach(float(run["loss"]), single_node) * float(run["single_node_step"]) / float(run["seconds"])


def against_ddp(runs: list[Row], rows: list[Row]) -> tuple[str, str]:
    """Return the relative difference to tuned DDP's loss over the seeds that both have, and the ratio of the bytes."""
    first = runs[0]
    ddp = find(rows, {"method": "ddp", "gain": 0.0, "nodes": first["nodes"], "work": first["work"]})
    if not ddp or first["method"] == "ddp" or first["nodes"] == "1":
        return "", ""
    pairs = [(run, other) for run in runs for other in find(tuned(ddp), {"seed": run["seed"]})]
    gap = fmean(mean_loss([run]) / mean_loss([other]) - 1 for run, other in pairs) if pairs else math.nan
    if not math.isfinite(gap) or not float(first["megabytes"]):
        return "", ""
    return f"{gap:+.1%}", f"{float(tuned(ddp)[0]['megabytes']) / float(first['megabytes']):.0f}"


def lines(rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield the cells under ``HEAD`` for the rows of one task."""
    rows = sorted(rows, key=lambda row: (int(row["nodes"]), row["method"], float(row["gain"])))
    for group in grouped(rows, *(field.name for field in _SETTING)):
        runs, first = tuned(group), group[0]
        changed = [field.name for field in _SETTING if not find([first], {field.name: field.default})]
        options = [f"{name}={first[name]}" for name in changed if name not in ("task", "method", "nodes")]
        tried = sorted({row["lr"] for row in group}, key=float)
        yield (
            " ".join([first["nodes"], "x", first["method"], *options]),
            f"{runs[0]['lr']} ({', '.join(tried)})",
            str(len(runs)),
            spread([float(row["loss"]) for row in runs], ".3f"),
            *against_ddp(runs, rows),
            *(spread([speedup(runs, baseline)], ".2f") for baseline in single_nodes(rows)),
        )
