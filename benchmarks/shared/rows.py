"""Result rows in CSV files; existing rows are not measured again.

A line that begins with ``#`` is a comment on how the file was made, not a row.
"""

import csv
import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.shared import machine

Row = dict[str, str]


def read(path: Path) -> list[Row]:
    """Return the rows of a file, or none if the file does not exist."""
    return list(csv.DictReader(_lines(path))) if path.exists() else []


def without_origin(row: Row) -> Row:
    """Return a row without the columns that :func:`append` adds."""
    return {name: value for name, value in row.items() if name not in machine.COLUMNS}


def append(path: Path, rows: Sequence[Mapping[str, Any]], digits: int = 4) -> None:
    """Append ``rows``, which all have the same columns; floats have ``digits`` significant digits.

    Each row also gets the package's version, torch's, the CPU and the commit. These stay empty in earlier rows.

    Raises:
        ValueError: if the file has other columns.
    """
    origin = machine.columns()
    rows = [{**row, **origin} for row in rows]
    columns = list(rows[0])
    if not path.exists():
        write(path, columns, rows, digits)
        return
    there = next(csv.reader(_lines(path)), [])
    if [*there, *(name for name in origin if name not in there)] != columns:
        raise ValueError(f"{path} has the columns {there}, not {columns}: move it away, or name another file")
    if there != columns:
        comment = "\n# ".join(line[1:].strip() for line in path.read_text().splitlines() if line.startswith("#"))
        write(path, columns, read(path), comment=comment or None)
    with path.open("a", newline="") as file:
        _write(file, columns, rows, digits)


def append_missing(path: Path, key: Mapping[str, Any], measure: Callable[[], Mapping[str, Any]]) -> None:
    """Unless the file has a row with the values of ``key``, measure its other columns, and append and print it."""
    if not find(read(path), key):
        row = {**key, **measure()}
        append(path, [row], digits=5)
        print(row, flush=True)


def write(
    path: Path,
    columns: Sequence[str],
    rows: Iterable[Mapping[str, Any]],
    digits: int | None = None,
    comment: str | None = None,
) -> None:
    """Replace a file atomically: after a kill it has either the old or the new content.

    Args:
        path: the path of the file; its folder is made if needed.
        columns: the names of the columns, in their order.
        rows: with these columns; None is left empty.
        digits: significant ones of floats; None for all.
        comment: a first line.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.{os.getpid()}")
    try:
        with temporary.open("w", newline="") as file:
            if comment is not None:
                file.write(f"# {comment}\n")
            _write(file, columns, [dict(zip(columns, columns, strict=True)), *rows], digits)
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def _lines(path: Path) -> list[str]:
    """Return the lines of a file without comments, each with its line end."""
    with path.open(newline="") as file:
        return [line for line in file if not line.startswith("#")]


def _write(file: Any, columns: Sequence[str], rows: Iterable[Mapping[str, Any]], digits: int | None) -> None:
    writer = csv.DictWriter(file, columns, lineterminator="\n")
    writer.writerows({key: _text(value, digits) for key, value in row.items()} for row in rows)


def _text(value: Any, digits: int | None) -> str:
    if isinstance(value, float) and digits is not None:
        return f"{value:.{digits}g}"
    return "" if value is None else str(value)


def find(rows: Iterable[Row], given: Mapping[str, Any]) -> list[Row]:
    """Return the rows with the ``given`` values; floats are compared with the precision of the file."""
    return [row for row in rows if all(key in row and _is(row[key], value) for key, value in given.items())]


def _is(text: str, value: Any) -> bool:
    return math.isclose(float(text), value, rel_tol=1e-5) if isinstance(value, float) and text else text == str(value)


def rounds_missing(rows: Iterable[Row], setups: Iterable[str], rounds: int) -> list[int]:
    """Return those of the ``rounds`` rounds for which ``rows`` lacks the block of at least one set-up."""
    there = {(row["setup"], int(row["round"])) for row in rows}
    names = list(setups)
    return [round_ for round_ in range(rounds) if any((name, round_) not in there for name in names)]
