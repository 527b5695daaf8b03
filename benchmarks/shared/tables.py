"""Tables in Markdown, for files and READMEs, and for the terminal."""

import math
from collections.abc import Iterable, Sequence
from statistics import fmean, median

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table


def markdown(head: Sequence[str], rows: Iterable[Sequence[str]], words: Sequence[int] = (0,)) -> list[str]:
    """Return the lines of a Markdown table; all columns except ``words`` are aligned to the right."""
    rule = ["---" if place in words else "---:" for place in range(len(head))]
    return [f"| {' | '.join(cells)} |" for cells in (head, rule, *rows)]


def show(title: str, head: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a table of any width; all columns except the first are aligned to the right."""
    table = Table(title=title, box=SIMPLE_HEAD, padding=(0, 1, 0, 0))
    for place, column in enumerate(head):
        table.add_column(column, justify="right" if place else "left", no_wrap=True)
    for cells in rows:
        table.add_row(*cells)
    Console(width=165).print(table)


def spread(values: Sequence[float], form: str, unit: str = "") -> str:
    """Return the mean with the smallest and the largest value; a dash if one is not a number, empty without values."""
    if not values or any(math.isnan(value) for value in values):
        return "–" if values else ""
    mean = f"{fmean(values):{form}}{unit}"
    return mean if len(values) == 1 else f"{mean} ({min(values):{form}} to {max(values):{form}})"


def median_and_range(values: Sequence[float], form: str = ".2f") -> str:
    """Return the median with the smallest and the largest value; empty without values."""
    rest = f" ({min(values):{form}} to {max(values):{form}})" if len(values) > 1 else ""
    return f"{median(values):{form}}{rest}" if values else ""
