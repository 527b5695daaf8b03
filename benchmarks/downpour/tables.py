"""Text tables of the Downpour runs: means over seeds, compared with a single process."""

import math
import statistics
from collections.abc import Mapping, Sequence

from benchmarks.shared.rows import Row, find
from benchmarks.shared.tables import markdown

Runs = dict[str, list[Row]]
"""The points of the curves of one setting, by seed; all curves have the same length."""

SINGLE = {"workers": 1, "n_push": 0, "checks": 1, "reduction": "sum"}
"""The columns in which the row of a single process differs from that of Downpour with the same options."""


def print_summary(rows: Sequence[Row], names: Sequence[str]) -> None:
    """Print means over seeds for each setting, and the differences to the single process of the same seed.

    Args:
        rows: the rows of the result file.
        names: the names of the columns that identify a setting, without the seed.
    """
    for found in sorted({tuple(row[name] for name in names) for row in rows}):
        given = dict(zip(names, found, strict=True))
        runs = find(rows, given)
        print(", ".join(f"{name} {value}" for name, value in given.items()), f"({len(runs)} seeds):")
        alone = {row["seed"]: row for row in find(rows, given | SINGLE)}
        for accuracy in ("validation_accuracy", "test_accuracy"):
            line = f"    {accuracy} {mean_and_error(percent(runs, accuracy))} %"
            if given["workers"] != "1" and (less := differences(runs, alone, accuracy)):
                line += f"; less the single process': {mean_and_error(less)} points"
            print(line, flush=True)


def gather(rows: Sequence[Row], lr: float) -> dict[str, Runs]:
    """Group the rows of curves into one line per setting, with the single process first.

    If a seed was trained twice, the longer run counts. All runs of a line end with the shortest one, because the
    learning rate does not depend on the number of later epochs.

    Args:
        rows: the rows of curves, which differ in workers, reduction, n_push, lr, epochs and seeds only.
        lr: the single process', not named in a line's name.
    """
    lines: dict[str, Runs] = {}
    for row in sorted(rows, key=_order):
        lines.setdefault(name_of(row, lr), {}).setdefault(row["seed"], []).append(row)
    for runs in lines.values():
        for seed, points in runs.items():
            runs[seed] = find(points, {"epochs": max(int(point["epochs"]) for point in points)})
        length = min(map(len, runs.values()))
        for points in runs.values():
            del points[length:]
    return lines


def _order(row: Row) -> tuple[int, bool, int, float, str]:
    return int(row["workers"]), row["reduction"] != "sum", int(row["n_push"]), -float(row["lr"]), row["seed"]


def table(lines: dict[str, Runs]) -> str:
    """Return a Markdown table with the final value of each line, with standard errors if there are several seeds.

    The difference is to the single process (the first line) of the same seed.
    """
    first = next(iter(lines))
    alone = {seed: points[-1] for seed, points in lines[first].items()}
    head = (
        "",
        "epochs of a worker",
        "seeds",
        "validation accuracy (%)",
        "test accuracy (%)",
        "less the single process'",
    )
    rows = []
    for who, runs in lines.items():
        ends = [points[-1] for points in runs.values()]
        validation, test = (
            mean_and_error(percent(ends, column)) for column in ("validation_accuracy", "test_accuracy")
        )
        less = [] if who == first else differences(ends, alone, "test_accuracy")
        rows.append([who, ends[0]["epoch"], str(len(ends)), validation, test, mean_and_error(less) if less else ""])
    return "\n".join(markdown(head, rows))


def name_of(row: Row, lr: float) -> str:
    """Return a description of the runs of one line; ``lr`` is the default, which is not mentioned."""
    other = "" if math.isclose(float(row["lr"]), lr, rel_tol=1e-5) else f", lr {float(row['lr']):.3g}"
    if row["workers"] == "1":
        return f"single process{other}"
    other += "" if row["reduction"] == "sum" else f', reduction="{row["reduction"]}"'
    return f"{row['workers']} workers, n_push {row['n_push']}{other}"


def percent(rows: Sequence[Row], column: str) -> list[float]:
    return [100 * float(row[column]) for row in rows]


def differences(rows: Sequence[Row], alone: Mapping[str, Row], column: str) -> list[float]:
    """Return how many points ``rows`` are above the single process of the same seed (``alone``), if there is one."""
    return [100 * (float(row[column]) - float(alone[row["seed"]][column])) for row in rows if row["seed"] in alone]


def mean_and_error(values: Sequence[float]) -> str:
    """Return the mean as text, with its standard error if there are several values."""
    mean = f"{statistics.mean(values):.2f}"
    return mean if len(values) == 1 else f"{mean} ± {statistics.stdev(values) / len(values) ** 0.5:.2f}"
