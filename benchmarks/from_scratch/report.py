"""The table of the stored runs: each setting at its best learning rate, compared with DDP and with a single node."""

import math
from collections.abc import Iterator
from dataclasses import asdict, fields
from statistics import fmean

from benchmarks.from_scratch.plan import SIZES, recommended
from benchmarks.from_scratch.ratios import gaps_to_ddp, grouped, mean_loss, single_nodes, speedup, tuned
from benchmarks.from_scratch.simulation import Case
from benchmarks.shared.rows import Row, find
from benchmarks.shared.tables import spread

HEAD = ("setting", "lr (tried)", "seeds", "loss", "vs DDP", "DDP's bytes / own", "speedup", "vs node with rule")
DROP_IN_HEAD = ("task", "ranks", "seeds", "DDP's loss", "gossip vs DDP", "Downpour vs DDP")
_SETTING = [field for field in fields(Case) if field.name not in ("lr", "seed")]


def all_seeds(case: Case, rows: list[Row]) -> list[Row]:
    """Return the runs of a case with any seed."""
    return find(rows, {name: value for name, value in asdict(case).items() if name != "seed"})


def drop_in_lines(task: str, rows: list[Row]) -> Iterator[tuple[str, ...]]:
    """Yield the cells under ``DROP_IN_HEAD``: the recommended lines against DDP with the script's learning rate."""
    for nodes in SIZES:
        ddp, *others = (all_seeds(case, rows) for case in recommended(Case(task=task, nodes=nodes)))
        gaps = [gaps_to_ddp(runs, rows) for runs in others]
        losses = spread([float(run["loss"]) for run in ddp], ".4g")
        yield task, str(nodes), str(min(map(len, gaps))), losses, *(spread(each, "+.1%") for each in gaps)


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
