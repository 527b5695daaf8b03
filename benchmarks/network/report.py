"""Tables and a plot of the existing rows."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from benchmarks.network.schemes import (
    ACCURACY,
    ACCURACY_FILE,
    DTYPE_SETUPS,
    FILES,
    GOSSIP,
    NODE_SETUPS,
    OUTER_SETUPS,
    SETUPS,
    STALLING,
)
from benchmarks.shared import plots
from benchmarks.shared.plots import COLOURS, Axes, Figure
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
    own = {"rates": SETUPS, "outer": OUTER_SETUPS, "machines": tuple(NODE_SETUPS), "dtypes": DTYPE_SETUPS}
    return own.get(kind, STALLING)


def steps_of(kind: str, rows: Sequence[Row]) -> Steps:
    """Return the steps of all existing set-ups of a kind at one rate; torchft's may be missing."""
    there = {row["setup"] for row in rows}
    return whole_rounds(rows, [name for name in setups_of(kind) if kind != "outer" or name in there])


def alone(steps: Steps, setup: str) -> NDArray[np.float64]:
    """Return a step without communication, in the same kind of loop as ``setup``."""
    return steps["plain none" if setup.startswith(("plain", "torchft")) else "none"]


def rates_of(rows: Sequence[Row]) -> list[str]:
    return sorted({row["rate_mbit"] for row in rows}, key=float)


def updates_to_accuracy(folder: Path) -> dict[str, int]:
    """Return the updates after which each set-up's consensus model first had :data:`ACCURACY` in a validation."""
    reached: dict[str, int] = {}
    for row in read(folder / ACCURACY_FILE):
        if float(row["accuracy"]) >= ACCURACY:
            reached[row["setup"]] = min(int(row["updates"]), reached.get(row["setup"], 2**62))
    return reached


def print_tables(folder: Path, kinds: Iterable[str]) -> None:
    """Print the existing results, with one table per rate."""
    for kind in kinds:
        rows = read(folder / FILES[kind])
        for rate in rates_of(rows):
            at_rate = find(rows, {"rate_mbit": rate})
            steps = steps_of(kind, at_rate)
            if not len(steps["none"]):
                print(f"{kind}: no complete round yet at {rate} Mbit/s")
            elif kind == "rates":
                _show_rates(at_rate, steps, float(rate), updates_to_accuracy(folder))
            elif kind == "outer":
                _show_outer(at_rate, steps, float(rate))
            elif kind == "machines":
                _show_sent("two nodes with two ranks each", 2, at_rate, steps, float(rate))
            elif kind == "dtypes":
                _show_sent("data types", 1, at_rate, steps, float(rate))
            elif kind == "stalls":
                _show_stalls(steps)
            else:
                _show_straggler(at_rate, steps)


def _show_rates(rows: Sequence[Row], steps: Steps, rate: float, updates: Mapping[str, int]) -> None:
    payload, sent, use = (whole_rounds(rows, SETUPS, name) for name in ("payload_mb", "network_mb", "link_use"))
    of_steps = ("step, ms", "quartiles", "steps/s", "to none", "quartiles", "to DDP's")
    head = ("set-up", *of_steps, "payload, MB", "link, %", "alone, %", "updates to 97 %", "s to 97 %")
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
            f"{updates[name]:,}" if name in updates else "",
            f"{updates[name] * step / 1e3:.0f}" if name in updates else "",
        ])  # fmt: skip
    show(f"{rate:g} Mbit/s, {len(steps['none'])} rounds: medians over rounds", head, table)


def _show_outer(rows: Sequence[Row], steps: Steps, rate: float) -> None:
    columns = ("payload_mb", "network_mb", "peak_mb_s")
    payload, sent, peak = (whole_rounds(rows, list(steps), name) for name in columns)
    head = ("set-up", "step, ms", "to none", "quartiles", "DDP's to it", "payload, MB", "sent, MB", "peak, MB/s")
    table = []
    for name, step in steps.items():
        low, to_none, high = ratios(step, alone(steps, name))
        table.append([
            name, f"{np.median(step):.1f}", f"{to_none:.2f}", f"{low:.2f}–{high:.2f}",
            f"{ratios(steps['ddp'], step)[1]:.1f}" if "ddp" in steps else "",
            "" if np.isnan(payload[name]).all() else f"{np.median(payload[name]):.3f}",
            f"{np.median(sent[name]):.3f}", f"{np.median(peak[name]):.1f}",
        ])  # fmt: skip
    show(f"outer steps, {rate:g} Mbit/s, {len(steps['none'])} rounds: medians over rounds", head, table)
    whole, parts = "DiLoCo, period 32, delay 31", "DiLoCo, period 32, fragments 4, delay 15"
    low, middle, high = ratios(peak[parts], peak[whole])
    print(f"peak of 4 fragments to that of one: {middle:.2f} ({low:.2f}–{high:.2f})")


def _show_sent(what: str, per_node: int, rows: Sequence[Row], steps: Steps, rate: float) -> None:
    """Print the steps, and what a node with this number of ranks sends."""
    sent = whole_rounds(rows, list(steps), "network_mb")
    table = []
    for name, step in steps.items():
        low, to_none, high = ratios(step, steps["none"])
        row = [name, f"{np.median(step):.1f}", f"{to_none:.2f}", f"{low:.2f}–{high:.2f}"]
        table.append([*row, f"{per_node * np.median(sent[name]):.3f}"])
    title = f"{what}, {rate:g} Mbit/s, {len(steps['none'])} rounds: medians over rounds"
    show(title, ("set-up", "step, ms", "to none", "quartiles", "MB a node sends per step"), table)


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


def draw(folder: Path) -> list[Path]:
    """Draw the steps a second if there are rows, and return the file."""
    return plots.draw({folder / "network.png": lambda: _figure(read(folder / FILES["rates"]))})


def _figure(rows: Sequence[Row]) -> Figure | None:
    at_rates = {rate: steps_of("rates", find(rows, {"rate_mbit": rate})) for rate in rates_of(rows)}
    at_rates = {rate: steps for rate, steps in at_rates.items() if len(steps["none"])}
    if not at_rates:
        return None
    figure = plots.new_figure(2.0 + 2.4 * len(at_rates), 3.4)
    for axes, (rate, steps) in zip(plots.panels(figure, len(at_rates)), at_rates.items(), strict=True):
        axes.set_title(f"{float(rate):,.0f} Mbit/s", fontsize="medium")
        _bars(axes, {name: 1e3 / steps[name] for name in SETUPS if name != "none again"})
        axes.set_xlabel("Steps a second")
    return figure


def _bars(axes: Axes, values: Steps) -> None:
    """Draw medians with quartiles, the first at the top."""
    colours = {"none": "0.6", "ddp": COLOURS[1], "downpour": COLOURS[2]} | dict.fromkeys(GOSSIP, COLOURS[0])
    for place, (name, value) in enumerate(values.items()):
        low, median, high = quartiles(value)
        error = [[median - low], [high - median]]
        axes.barh(place, median, xerr=error, color=colours[name], height=0.7, error_kw={"elinewidth": 0.8})
        axes.annotate(f"{median:.1f}", (high, place), (3, 0), textcoords="offset points", va="center", fontsize=7)
    labels = {"none": "no communication", "ddp": "DDP", "downpour": "Downpour"}
    labels |= {name: f"gossip, {name}" for name in GOSSIP}
    axes.set_yticks(range(len(values)), [labels.get(name, name) for name in values])
    axes.set_ylim(len(values) - 0.4, -0.6)
    axes.set_xlim(0, 1.18 * max(quartiles(value)[2] for value in values.values()))
    axes.grid(axis="y", visible=False)
