"""Tables of the existing rows."""

from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from benchmarks.network.schemes import (
    FILES,
    SETUPS,
    STALLING,
)
from benchmarks.shared.quartiles import quartiles, ratios, without_slowest
from benchmarks.shared.rows import Row, find, read
from benchmarks.shared.tables import show

Steps = dict[str, NDArray[np.float64]]
"""Step times of each set-up in ms: one number per round, for the same rounds in all set-ups."""


def whole_rounds(rows: Sequence[Row], setups: Sequence[str], column: str = "step_ms") -> Steps:
    """Return ``column`` of all rounds that have every set-up, from rows at one rate; nan for empty values."""
    by_setup = {name: {row["round"]: row for row in rows if row["setup"] == name} for name in setups}
    rounds = sorted(set.intersection(*(set(blocks) for blocks in by_setup.values())), key=int)
    return {
        name: np.array([float(blocks[round_][column] or "nan") for round_ in rounds])
        for name, blocks in by_setup.items()
    }


def setups_of(kind: str) -> Sequence[str]:
    """Return the names of the set-ups that are measured for a kind of :data:`FILES`."""
    return SETUPS if kind == "rates" else STALLING


def rates_of(rows: Sequence[Row]) -> list[str]:
    return sorted({row["rate_mbit"] for row in rows}, key=float)


def print_tables(folder: Path, kinds: Iterable[str]) -> None:
    """Print the existing results, with one table per rate."""
    for kind in kinds:
        rows = read(folder / FILES[kind])
        for rate in rates_of(rows):
            at_rate = find(rows, {"rate_mbit": rate})
            steps = whole_rounds(at_rate, setups_of(kind))
            if not len(steps["none"]):
                print(f"{kind}: no complete round yet at {rate} Mbit/s")
            elif kind == "rates":
                _show_rates(at_rate, steps, float(rate))
            elif kind == "stalls":
                _show_stalls(steps)
            else:
                _show_straggler(at_rate, steps)


def _show_rates(rows: Sequence[Row], steps: Steps, rate: float) -> None:
    payload, sent, use = (whole_rounds(rows, SETUPS, name) for name in ("payload_mb", "network_mb", "link_use"))
    of_steps = ("step, ms", "quartiles", "steps/s", "to none", "quartiles", "to DDP's")
    head = ("set-up", *of_steps, "sent, MB", "link, %", "alone, %")
    table = []
    for name in SETUPS:
        low, step, high = quartiles(steps[name])
        to_none = ratios(steps[name], steps["none"])
        share = sent[name] * 8e6 / (rate * 1e6) / (steps[name] / 1e3)
        alone = np.median(use[name])
        table.append([
            name, f"{step:.1f}", f"{low:.1f}–{high:.1f}", f"{1e3 / step:.2f}",
            f"{to_none[1]:.2f}", f"{to_none[0]:.2f}–{to_none[2]:.2f}",
            f"{ratios(steps['ddp'], steps[name])[1]:.2f}",
            "" if np.isnan(payload[name]).all() else f"{np.median(payload[name]):.2f}",
            "" if name == "downpour" else f"{100 * np.median(share):.0f}",  # rank 0 reaches it over loopback
            "" if np.isnan(alone) else f"{100 * alone:.1f}",
        ])  # fmt: skip
    show(f"{rate:g} Mbit/s, {len(steps['none'])} rounds: medians over rounds", head, table)


def _show_stalls(steps: Steps) -> None:
    table = []
    for name in STALLING:
        low, median, high = ratios(steps[name], steps["none"])
        table.append([name, f"{np.median(steps[name]):.1f}", f"{median:.3f}", f"{low:.3f}–{high:.3f}"])
    title = f"stalls, {len(steps['none'])} rounds: to a rank's own mean step (no communication, the same stalls)"
    show(title, ("set-up", "step, ms", "to own mean", "quartiles"), table)


def _show_straggler(rows: Sequence[Row], steps: Steps) -> None:
    slowest = whole_rounds(rows, STALLING, "step_max_ms")
    others = of_others(rows, steps)
    table = []
    for name in STALLING:
        low, median, high = ratios(others[name], others["none"])
        slow = f"{np.median(slowest[name]):.1f}"
        table.append([name, f"{np.median(others[name]):.1f}", f"{median:.2f}", f"{low:.2f}–{high:.2f}", slow])
    title = f"one rank is slow, {len(steps['none'])} rounds: steps of the others, and to theirs without communication"
    show(title, ("set-up", "others, ms", "to own", "quartiles", "slow rank, ms"), table)


def of_others(rows: Sequence[Row], steps: Steps) -> Steps:
    """Return the mean steps of all ranks except the slow one."""
    slowest, ranks = whole_rounds(rows, STALLING, "step_max_ms"), int(rows[0]["ranks"])
    return {name: without_slowest(steps[name], slowest[name], ranks) for name in STALLING}
