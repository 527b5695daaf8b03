"""Tables of the existing rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np
from common.language_model import GPT, SIZES
from numpy.typing import NDArray

from benchmarks.shared.rows import Row as Line
from benchmarks.shared.rows import find, read
from benchmarks.shared.tables import markdown, spread
from benchmarks.text.schemes import OUTER, PAIRWISE, ROWS, Choice, Row
from benchmarks.text.training import Setting


@dataclass(frozen=True)
class Curve:
    """A complete training; arrays have one number per measurement.

    Attributes:
        row, seed: identify the run.
        updates, loss, mb_sent: updates so far; loss of the consensus; megabytes sent by a rank.
        replicas: losses of all at the end.
        distance: consensus distance at the end, relative.
    """

    row: Row
    seed: int
    updates: NDArray[np.float64]
    loss: NDArray[np.float64]
    mb_sent: NDArray[np.float64]
    replicas: list[float]
    distance: float


def payload(model: str) -> int:
    """Return the bytes of a model's parameters."""
    return sum(p.numel() * p.element_size() for p in GPT(SIZES[model]).parameters())


def load(folder: Path, setting: Setting, choices: Mapping[str, Choice], seeds: Iterable[int]) -> dict[str, list[Curve]]:
    """Return the complete runs of rows by their ids, with the hyperparameters chosen for each, for ``seeds``."""
    done, points = read(folder / "text.csv"), read(folder / "text_curves.csv")
    curves: dict[str, list[Curve]] = {}
    for name, choice in choices.items():
        row = ROWS[name]
        for seed in seeds:
            key = replace(setting, seed=seed).key(row, choice)
            if (ends := find(done, key)) and (own := find(points, key)):
                curves.setdefault(name, []).append(_curve(row, seed, own, ends[-1]))
    return curves


def tried(folder: Path, setting: Setting) -> str:
    """Return a Markdown table of losses by learning rate and outer step, for rows with several tried values."""
    given = asdict(setting)
    losses: dict[tuple[str, str], dict[float, str]] = {}
    for line in find(read(folder / "text.csv"), given):
        scheme, chosen = ROWS[line["id"]].scheme, []
        if scheme in OUTER:
            chosen += [f"η = {float(line['outer_lr']):g}", f"γ = {float(line['outer_momentum']):g}"]
        if scheme in PAIRWISE:
            chosen.append(line["peers"])
        losses.setdefault((line["id"], ", ".join(chosen)), {})[float(line["lr"])] = f"{float(line['loss']):.3f}"
    rates = sorted({rate for own in losses.values() for rate in own})
    several = Counter(name for (name, _), own in losses.items() for _ in own)
    rows = []
    for (name, others), own in sorted(losses.items(), key=lambda item: list(ROWS).index(item[0][0])):
        if several[name] > 1:
            rows.append([ROWS[name].title, others, *(own.get(rate, "") for rate in rates)])
    return "\n".join(markdown(("learning rate", "", *(f"{rate:g}" for rate in rates)), rows))


def _curve(row: Row, seed: int, points: Sequence[Line], end: Line) -> Curve:
    looks = {int(point["updates"]): point for point in points}  # an interrupted run may have one twice
    columns = {name: np.array([float(p[name]) for p in looks.values()]) for name in ("updates", "loss", "mb_sent")}
    last = [float(loss) for loss in looks[max(looks)]["replicas"].split()]
    return Curve(row, seed, **columns, replicas=last, distance=float(end["distance"]))


def table(curves: Mapping[str, Sequence[Curve]]) -> str:
    """Return a Markdown table: means over seeds, with minimum and maximum in brackets."""
    head = ("scheme", "seeds", "loss, consensus", "to DDP's", "replicas", "distance", "MB sent", "to DDP's")
    ddp = {curve.seed: curve for curve in curves.get("ddp", [])}
    rows = []
    for own in curves.values():
        losses = [curve.loss[-1] for curve in own]
        both = [(curve, ddp[curve.seed]) for curve in own if curve.seed in ddp]
        of_replicas = [loss for curve in own for loss in curve.replicas]
        sent = float(np.mean([curve.mb_sent[-1] for curve in own]))
        rows.append([
            own[0].row.title, f"{len(own)}", spread(losses, ".3f"),
            spread([100 * (curve.loss[-1] / other.loss[-1] - 1) for curve, other in both], "+.1f", " %"),
            f"{min(of_replicas):.3f}–{max(of_replicas):.3f}", f"{np.mean([c.distance for c in own]):.3f}",
            f"{sent:,.0f}", f"{np.mean([c.mb_sent[-1] / o.mb_sent[-1] for c, o in both]):.4f}" if both else "",
        ])  # fmt: skip
    return "\n".join(markdown(head, rows))


def against_diloco(curves: Mapping[str, Sequence[Curve]]) -> list[str]:
    """Return sentences that compare elastic gossip with an outer step with DiLoCo, seed by seed."""
    lines = []
    for name, own in curves.items():
        other = {curve.seed: curve for curve in curves.get(name.replace("elastic-outer", "diloco"), [])}
        pairs = [(curve, other[curve.seed]) for curve in own if curve.seed in other]
        if own[0].row.scheme == "elastic-outer" and pairs:
            more = [100 * (curve.loss[-1] / diloco.loss[-1] - 1) for curve, diloco in pairs]
            sent = np.mean([curve.mb_sent[-1] / diloco.mb_sent[-1] for curve, diloco in pairs])
            lines.append(f"{own[0].row.title}: {spread(more, '+.2f', ' %')} of DiLoCo's loss, {sent:.3f} of its bytes")
    return lines
