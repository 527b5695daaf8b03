"""The tables of a report as text, and as CSV, Markdown and LaTeX. Names and tags stay text in each of these."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from lightning_gossip.tools.report import precision
from lightning_gossip.tools.report.baseline import BASELINE, UNPAIRED, Target
from lightning_gossip.tools.report.groups import shortened
from lightning_gossip.tools.report.numbers import (
    COLUMNS,
    COMPARED,
    RESULTS,
    TIME_RATIO,
    TRAFFIC,
    TRAFFIC_RATIO,
    UPDATE_RATIO,
    Column,
    difference_of,
    metric_column,
    setting_column,
)
from lightning_gossip.tools.report.traffic import COUNTED

_DIGITS_OF_PERCENTAGES = 4
_MARKUP = re.compile(r"[\\|$*`<\[~&]|(?<![^\W_])_|_(?![^\W_])")  # an underscore within a word is none
_FORMULA = re.compile(r"(?!-?\d+\.?\d*(?:e[-+]?\d+)?$)[=+\-@\t\r]")  # a negative number is none
_LATEX = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {character: f"{{{character}}}" for character in "[*-"}  # `\\` would take the first two, and dashes would merge
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "|": r"\textbar{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "±": r"$\pm$", "–": "--", "…": r"\dots{}"}
    | {"Δ": r"$\Delta$", "−": "$-$"}
)
_OF_RUNS = (
    "Updates is the last logged optimizer step. Accuracy, loss, consensus distance and traffic are each rank's last"
    " value, averaged over the ranks; min and max are taken over the ranks. Peak is the largest logged consensus"
    " distance. Both distances depend on the steps since the last exchange. Waiting time and staleness are averaged"
    " over all logged steps and ranks."
)
_OF_GROUPS = (
    "Mean ± sample standard deviation of the runs' last values. Traffic is what a rank has sent and received. A count"
    " in parentheses means that the other runs have not finished, or have no finite value."
)
_OF_BASELINE = (
    " Δ is the difference from the baseline's run with the same seed, or if unpaired from the baseline's mean. Ratios"
    " have the baseline in the denominator."
)
_OF_PAIRS = " A group's baseline is the group of DDP with the same {}."
_OF_TARGET = " {} are counted until a run first reaches the baseline's final {}."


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
        cells = [_values(table[column.name], column) for column in columns]
        return cls(columns, list(zip(*cells, strict=True)), _OF_RUNS)

    @classmethod
    def of_groups(
        cls,
        table: pd.DataFrame,
        settings: Sequence[str],
        metrics: Sequence[str] = (),
        target: Target | None = None,
        paired_by: Sequence[str] = (),
    ) -> Table:
        """Format the result of :func:`~.numbers.table_of_groups`, with few enough columns for a paper.

        Args:
            paired_by: the settings by which each group has found its baseline among several.
        """
        names = list(map(setting_column, settings))
        if table["evaluated"].nunique() > 1:
            names.append(Column("evaluated", "evaluated"))
        cells = {Column("group", "method"): list(table["group"])}
        cells |= {column: list(map(shortened, _values(table[column.name], column))) for column in names}
        cells[Column("runs", "runs", decimals=0)] = list(map(str, table["runs"]))
        results = [column for column in COLUMNS if column.name in RESULTS]
        for column in (*results, *map(metric_column, metrics)):
            cells |= _result(table, column)
        cells |= _costs(table)
        note = _OF_GROUPS + _OF_BASELINE * (COMPARED in table)
        if COMPARED in table and paired_by:
            note += _OF_PAIRS.format(" and ".join(paired_by))
        if target is not None and UPDATE_RATIO in cells:
            heading = next(column.heading for column in results if column.name == target.column)
            counted = "Updates and time" if TIME_RATIO in cells else "Updates"
            note += _OF_TARGET.format(counted, heading.removesuffix(" (%)"))
        return cls(list(cells), list(zip(*cells.values(), strict=True)), note)

    @property
    def headings(self) -> list[str]:
        """The first row."""
        return [column.heading for column in self.columns]

    def as_markdown(self) -> str:
        """Return the table in Markdown, followed by its note."""
        head, *rows = (list(map(_as_markdown, row)) for row in self._on_one_line())
        rule = ["---" if column.is_text else "---:" for column in self.columns]
        lines = [f"| {' | '.join(row)} |" for row in (head, rule, *rows)]
        return "\n".join([*lines, "", _as_markdown(_one_line(self.note)), ""])

    def as_latex(self) -> str:
        """Return a ``tabular`` for the package booktabs."""
        head, *rows = ([cell.translate(_LATEX) for cell in row] for row in self._on_one_line())
        alignment = "".join("l" if column.is_text else "r" for column in self.columns)
        tabular = pd.DataFrame(rows, columns=head).to_latex(index=False, column_format=alignment)
        return f"% Needs \\usepackage{{booktabs}}. {_one_line(self.note)}\n{tabular}"

    def _on_one_line(self) -> list[list[str]]:
        return [list(map(_one_line, row)) for row in (self.headings, *self.rows)]


def _one_line(text: str) -> str:
    return " ".join(text.splitlines())


def _as_markdown(text: str) -> str:
    return _MARKUP.sub(r"\\\g<0>", text)


def as_csv(table: pd.DataFrame) -> str:
    """Return ``table`` as CSV, with an apostrophe before each text that a spreadsheet would run as a formula."""

    def inert(value: Any) -> Any:
        return f"'{value}" if isinstance(value, str) and _FORMULA.match(value) else value

    words = table.select_dtypes(exclude="number").map(inert)
    return str(table.assign(**words).rename(columns=inert).to_csv(index=False, lineterminator="\n"))


def _values(values: pd.Series, column: Column) -> list[str]:
    """Return the cells of a column of single values."""
    if column.is_text:
        return ["–" if pd.isna(value) else str(value) for value in values]
    scaled = values.astype(float) * column.scale
    form = _form_of(scaled, column)
    return ["–" if np.isnan(value) else precision.formatted(value, form) for value in scaled]


def _form_of(values: pd.Series, column: Column) -> str:
    if column.significant is None:
        return f".{column.decimals}f"
    return precision.for_values(values, column.significant)


def _result(table: pd.DataFrame, column: Column) -> dict[Column, list[str]]:
    """Return the cells of a result, and of its difference from the baseline, with the same precision."""
    if column.name not in table:
        return {}
    significant = column.significant or _DIGITS_OF_PERCENTAGES
    form = precision.for_means(table[column.name], table[f"{column.name}_std"], significant)
    cells = {column: _spreads(table, column, form)}
    difference = column._replace(name=difference_of(column.name), heading="Δ")
    if difference.name in table:
        cells[difference] = []
        for text, how in zip(_spreads(table, difference, form, sign="+"), table[COMPARED], strict=True):
            remark = f" ({UNPAIRED})" if how == UNPAIRED and text != "–" else ""
            cells[difference].append(BASELINE if how == BASELINE else re.sub("^-", "−", text) + remark)
    return cells


def _costs(table: pd.DataFrame) -> dict[Column, list[str]]:
    """Return the cells of the traffic, and of the ratios to the baseline."""
    cells = {}
    for column in (TRAFFIC, TRAFFIC_RATIO, UPDATE_RATIO, TIME_RATIO):
        if column.name in table:
            cells[column] = _spreads(table, column, _form_of(table[column.name] * column.scale, column))
    if TRAFFIC in cells:
        pairs = zip(cells[TRAFFIC], table["traffic_is"], strict=True)
        cells[TRAFFIC] = [text if text == "–" or kind == COUNTED else f"{text} ({kind})" for text, kind in pairs]
    return cells


def _spreads(table: pd.DataFrame, column: Column, form: str, sign: str = "") -> list[str]:
    """Return mean ± standard deviation for each group. The deviations are left out if all of them round to 0."""
    means = table[column.name] * column.scale
    deviations = table[f"{column.name}_std"] * column.scale
    has_spread = any(float(format(deviation, form)) > 0 for deviation in deviations)
    cells = []
    for mean, deviation, count, runs in zip(
        means, deviations, table[f"{column.name}_count"], table["runs"], strict=True
    ):
        if count == 0:
            cells.append("not reached" if np.isinf(mean) else "–")
            continue
        text = precision.formatted(mean, form, sign)
        if has_spread and count > 1:
            text += f" ± {precision.formatted(deviation, form)}"
        cells.append(text if count == runs else f"{text} ({count} of {runs})")
    return cells
