"""The records in JSON Lines, JSON, CSV and TSV."""

import csv
import io
import json
import re
from collections.abc import Iterator
from itertools import islice
from typing import Any

from common.text_records import Entries, Fields

Records = Iterator[tuple[str, Entries]]
"""Records, each with its place in the file."""

_HEAD = 1 << 16


class LeftOut(Exception):
    """A file has nothing to train on; the argument says why."""


def json_records(text: str, suffix: str) -> Records:
    """Yield the values that follow each other in ``text``, and of an array its elements."""
    decoder = json.JSONDecoder(parse_constant=lambda _: None)  # Python writes NaN for a missing value
    visible = re.compile(r"\S")
    end = 0
    line = 1
    while found := visible.search(text, end):
        line += text.count("\n", end, found.start())
        try:
            value, end = decoder.raw_decode(text, found.start())
        except json.JSONDecodeError as error:
            if suffix == ".json" and not end:  # such as settings with comments
                raise LeftOut(f"not JSON (line {error.lineno}: {error.msg})") from None
            raise ValueError(f"line {error.lineno}: this is not JSON ({error.msg}). Mend or remove it.") from None
        if isinstance(value, list):
            yield from ((f"record {number}", _entries(record)) for number, record in enumerate(value, start=1))
        else:
            yield f"line {line}", _entries(value)
        line += text.count("\n", found.start(), end)


def _entries(record: Any) -> Entries:
    return [(key.strip().lower(), value) for key, value in record.items()] if isinstance(record, dict) else []


def table_records(text: str, suffix: str, fields: Fields, tsv_quotes: str | None) -> Records:
    """Yield the rows of a table. Its delimiter is the one that finds the text's columns in the longest header.

    Args:
        tsv_quotes: what double quotes mean in a TSV file. ``"csv"``: they enclose cells, as a spreadsheet writes them.
            ``"text"``: they belong to the text. None: the file must show it.

    Raises:
        LeftOut: if no column has text.
        ValueError: for a broken row, and for quotes that can mean both.
    """
    csv.field_size_limit(2**31 - 1)
    delimiters = "\t,;|" if suffix == ".tsv" else ",;\t|"
    headers = {delimiter: _header(text, delimiter, fields) for delimiter in delimiters}
    delimiter = max(headers, key=lambda delimiter: len(headers[delimiter][1]))
    skipped, names = headers[delimiter]
    if not names:
        first_line = text.strip().partition("\n")[0][:80]
        raise LeftOut(fields.lack([(first_line, None)]))
    quotes = "csv"
    if suffix == ".tsv" or delimiter == "\t":
        quotes = tsv_quotes or _meaning_of_quotes(text, delimiter, len(names), skipped)
    quoting = csv.QUOTE_MINIMAL if quotes == "csv" else csv.QUOTE_NONE
    # People type a space after a comma. After a tab, and in a table of one column, it belongs to the text.
    skips = delimiter != "\t" and len(names) > 1
    rows = csv.reader(io.StringIO(text), delimiter=delimiter, quoting=quoting, skipinitialspace=skips, strict=True)
    try:
        for row in islice(rows, skipped, None):
            cells = [delimiter.join(row)] if len(names) == 1 else row
            if _has_more(cells, len(names)):
                raise csv.Error(f"{len(cells)} cells under {len(names)} columns")
            is_header = [cell.strip().lower() for cell in cells] == names  # joined files repeat it
            if _has_more(row, 0) and not is_header:
                yield f"line {rows.line_num}", list(zip(names, cells + [""] * len(names), strict=False))
    except csv.Error as error:
        raise ValueError(f"line {rows.line_num}: {error}. Put text in double quotes, and double its own.") from None


def _header(text: str, delimiter: str, fields: Fields) -> tuple[int, list[str]]:
    """Return the number of rows up to the header, and its names; none if it has no column with text."""
    rows = csv.reader(io.StringIO(text[:_HEAD]), delimiter=delimiter, skipinitialspace=True)
    for number, row in enumerate(islice(rows, 20), start=1):
        names = [cell.strip().lower() for cell in row]
        if fields.among(names):
            return number, names
        if sum(map(bool, names)) > 1:  # neither a title nor an empty row
            break
    return 0, []


def _meaning_of_quotes(text: str, delimiter: str, columns: int, header: int) -> str:
    """Return ``"csv"`` or ``"text"`` for a TSV file; raise ``ValueError`` if both fit, and give different rows."""
    try:
        doubtful = list(_lines_that_quotes_join(text, delimiter, columns))
    except csv.Error:
        return "text"
    why = "and a later one would merge several cells or rows into one"
    if not doubtful:
        doubtful = _line_with_needless_quotes(text, delimiter, header)
        why = "around a cell that needs no quotes"
    if not doubtful:
        return "csv"
    if columns > 1 and any(_has_more(line.split(delimiter), columns) for line in text.split("\n")):
        return "csv"  # as text, a row would be too long
    raise ValueError(
        f"line {doubtful[0]}: a double quote opens here, {why}. Pass `--tsv-quotes text` if quotes belong to the text,"
        " or `--tsv-quotes csv` if they enclose cells, as a spreadsheet or pandas writes them."
    )


def _lines_that_quotes_join(text: str, delimiter: str, columns: int) -> Iterator[int]:
    """Yield the first line of each row with a quoted cell that could also be several cells, or rows of one column."""
    boundary = delimiter if columns > 1 else "\n"
    rows = csv.reader(io.StringIO(text), delimiter=delimiter, strict=True)
    line = 1
    for row in rows:
        if any(boundary in cell for cell in row):
            yield line
        line = rows.line_num + 1


def _line_with_needless_quotes(text: str, delimiter: str, header: int) -> list[int]:
    """Return the first line with a plain cell in quotes; none if the header or an escaped quote shows a CSV writer."""

    def cell(content: str) -> re.Match[str] | None:
        boundary = re.escape(delimiter)
        return re.search(f'(?<![^{boundary}\n])"{content}"(?![^{boundary}\n])', text)

    plain = cell('[^"\n]++')
    if plain is None or cell('[^"]*+(?:""[^"]*+)++'):
        return []
    line = text.count("\n", 0, plain.start()) + 1
    return [] if line <= header else [line]


def _has_more(cells: list[str], columns: int) -> bool:
    """Whether a row has something beyond this number of columns."""
    return any(cell.strip() for cell in cells[columns:])
