"""The tables of a report as text, and as CSV, Markdown and LaTeX. Names and tags stay text in each of these."""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import pandas as pd

from lightning_gossip.tools.report.groups import shortened
from lightning_gossip.tools.report.numbers import COLUMNS, RESULTS, TRAFFIC, Column, metric_column, setting_column

_MARKUP = re.compile(r"[\\|$*`<\[~&]|(?<![^\W_])_|_(?![^\W_])")  # an underscore within a word is none
_FORMULA = re.compile(r"(?!-?\d+\.?\d*(?:e[-+]?\d+)?$)[=+\-@\t\r]")  # a negative number is none
_LATEX = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {character: f"{{{character}}}" for character in "[*-"}  # `\\` would take the first two, and dashes would merge
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "|": r"\textbar{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "±": r"$\pm$", "–": "--", "…": r"\dots{}"}
)
_OF_RUNS = (
    "Updates is the last logged optimizer step. Accuracy, loss, consensus distance and traffic are each rank's last"
    " value, averaged over the ranks; min and max are taken over the ranks. Waiting time and staleness are averaged"
    " over all logged steps and ranks."
)
_OF_GROUPS = (
    "Mean ± sample standard deviation of the runs' last values. Traffic is what a rank has sent and received. A count"
    " in parentheses means that the other runs have no finite value."
)


@dataclass(frozen=True)
class Table:
    """A table for people to read: its columns, the text of its cells, and a sentence on what they mean."""

    columns: Sequence[Column]
    rows: Sequence[Sequence[str]]
    note: str

    @classmethod
    def of_runs(cls, table: pd.DataFrame, metrics: Sequence[str] = ()) -> Table:
        """Format the result of :func:`~.numbers.table_of_runs`."""
        columns = [column for column in (*COLUMNS, *map(metric_column, metrics)) if column.name in table]
        rows = [[_cell(row[column.name], column) for column in columns] for row in table.to_dict("records")]
        return cls(columns, rows, _OF_RUNS)

    @classmethod
    def of_groups(cls, table: pd.DataFrame, settings: Sequence[str], metrics: Sequence[str] = ()) -> Table:
        """Format the result of :func:`~.numbers.table_of_groups`, with few enough columns for a paper."""
        names = [Column("group", "method"), *map(setting_column, settings)]
        if table["evaluated"].nunique() > 1:
            names.append(Column("evaluated", "evaluated"))
        results = [column for column in COLUMNS if column.name in RESULTS]
        numbers = [column for column in (*results, *map(metric_column, metrics), TRAFFIC) if column.name in table]
        rows = []
        for row in table.to_dict("records"):
            words = [_cell(row[column.name], column) for column in names]
            words[1:] = map(shortened, words[1:])
            rows.append([*words, str(row["runs"]), *(_spread(row, column) for column in numbers)])
        return cls([*names, Column("runs", "runs", "{:.0f}"), *numbers], rows, _OF_GROUPS)

    @property
    def headings(self) -> list[str]:
        """The first row."""
        return [column.heading for column in self.columns]

    def as_markdown(self) -> str:
        """Return the table in Markdown, followed by its note."""
        head, *rows = ([_MARKUP.sub(r"\\\g<0>", cell) for cell in row] for row in self._on_one_line())
        rule = ["---" if column.is_text else "---:" for column in self.columns]
        lines = [f"| {' | '.join(row)} |" for row in (head, rule, *rows)]
        return "\n".join([*lines, "", self.note, ""])

    def as_latex(self) -> str:
        """Return a ``tabular`` for the package booktabs."""
        head, *rows = ([cell.translate(_LATEX) for cell in row] for row in self._on_one_line())
        alignment = "".join("l" if column.is_text else "r" for column in self.columns)
        tabular = pd.DataFrame(rows, columns=head).to_latex(index=False, column_format=alignment)
        return f"% Needs \\usepackage{{booktabs}}. {self.note}\n{tabular}"

    def _on_one_line(self) -> list[list[str]]:
        return [[" ".join(cell.splitlines()) for cell in row] for row in (self.headings, *self.rows)]


def as_csv(table: pd.DataFrame) -> str:
    """Return ``table`` as CSV, with an apostrophe before each text that a spreadsheet would run as a formula."""

    def inert(value: Any) -> Any:
        return f"'{value}" if isinstance(value, str) and _FORMULA.match(value) else value

    words = table.select_dtypes(exclude="number").map(inert)
    return str(table.assign(**words).rename(columns=inert).to_csv(index=False, lineterminator="\n"))


def _cell(value: Any, column: Column) -> str:
    if isinstance(value, str):
        return value
    return "–" if pd.isna(value) else column.form.format(value * column.scale)


def _spread(row: dict[str, Any], column: Column) -> str:
    """Return mean ± standard deviation, to the deviation's second significant digit."""
    mean, deviation, count = (row[column.name + suffix] for suffix in ("", "_std", "_count"))
    text = _cell(mean, column)
    if deviation > 1e-6 * abs(mean):  # less is the rounding of event files
        mean, deviation = mean * column.scale, deviation * column.scale
        digits = max(0, 1 - math.floor(math.log10(deviation)))
        text = f"{mean:.{digits}f} ± {deviation:.{digits}f}"
    elif count > 1:
        text += " ± 0"
    return text if count in (0, row["runs"]) else f"{text} ({count} of {row['runs']})"
