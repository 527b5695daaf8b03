"""The documents in a user's file or folder: plain text, and records in JSON Lines, JSON or CSV."""

import csv
import io
import json
import os
import re
import sysconfig
from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import charset_normalizer

from common.image_data import DataNotFoundError
from lightning_gossip import __version__

Chat = Callable[[list[dict[str, Any]]], str]
"""Turns messages with ``role`` and ``content`` into text."""
Records = Iterator[tuple[str, Any]]
"""Records, each with its place in the file."""

_UNICODE = ("utf_8", "utf_16", "utf_16_le", "utf_16_be", "utf_32")
_MOST_MESS = 0.5  # charset-normalizer's default refuses French with many accents
_TYPESET = ("%PDF-", "%!PS", "{\\rtf")  # these can consist of printable characters
_CONTROL = re.compile("[\0-\x08\x0e-\x19\x1c-\x1f]")
_HEAD = 1 << 16
_FIELDS = "`text`, `messages`, or `prompt` and `completion`"


class LeftOut(Exception):
    """A file has nothing to train on; the argument says why."""


def as_lines(messages: list[dict[str, Any]]) -> str:
    """Return a chat as lines of ``role: content``, for models without a template."""
    return "\n".join(f"{message['role']}: {message['content']}" for message in messages)


class Texts:
    """The files at a path, and a record of what was read from them.

    Args:
        path: a file or a folder; None stands for Python's standard library without its tests. That differs between
            installations, so it only suits benchmarks on one host.
        encoding: the encoding of files that are not Unicode; None for cp1252.
        field: the column or key with the text of a record; None for the usual ones.

    Raises:
        DataNotFoundError: if there is no such path.
    """

    def __init__(self, path: Path | None, encoding: str | None = None, field: str | None = None) -> None:
        self.path = Path(sysconfig.get_path("stdlib")) if path is None else path.expanduser()
        self._encoding = encoding
        self._field = field and field.lower()
        self._is_library = path is None
        self._notes: dict[str, list[Path]] = defaultdict(list)
        self._total = ""
        if not self.path.exists():
            raise DataNotFoundError(f"there is no {self.path}: give a file or a folder of text by --data-dir")
        self.files = sorted(self._find(), key=lambda file: file.parts)  # Windows would compare paths without case

    def _find(self) -> Iterator[Path]:
        if self._is_library:
            skipped = {"site-packages", "dist-packages", "test", "tests", "idlelib", "__pycache__"}
            yield from (p for p in self.path.rglob("*.py") if not skipped & set(p.relative_to(self.path).parts))
        elif self.path.is_file():
            yield self.path
        else:
            for folder, folders, files in os.walk(self.path):
                self._notes["left out, hidden"] += [Path(folder, n) for n in (*folders, *files) if n.startswith(".")]
                folders[:] = [name for name in folders if not name.startswith(".")]
                found = (Path(folder, name) for name in files if not name.startswith("."))
                yield from filter(Path.is_file, found)

    def identity(self) -> str:
        """Return a text that changes when the documents do, which another version may read differently."""
        statuses = [path.stat() for path in self.files]
        stats = [(str(path), stat.st_size, stat.st_mtime_ns) for path, stat in zip(self.files, statuses, strict=True)]
        return repr((stats, self._encoding, self._field, __version__))

    def documents(self, limit: int | None, chat: Chat = as_lines, record_end: str = "") -> Iterator[bytes]:
        """Yield the text of each file or record in UTF-8, up to ``limit`` bytes in all.

        Raises:
            DataNotFoundError: if there is no text.
            ValueError: for a broken record.
        """
        size = 0
        for path in self.files:
            for text in self._read(path, chat, record_end):
                if limit is not None and size + len(text) > limit:
                    self._total = f"--text-bytes {limit} leaves out the rest"
                    yield from filter(None, [text[: limit - size]])
                    return
                size += len(text)
                yield text
        if not size:
            advice = "give a file or a folder of text by --data-dir"
            raise DataNotFoundError(f"there is no text in {self.path}: {advice}\n{self.report()}".strip())
        self._total = f"{size:,} bytes of text"

    def report(self) -> str:
        """Return what :meth:`documents` has read and left out, a line for each kind."""
        lines = []
        for note, paths in sorted(self._notes.items()):
            names = [path.relative_to(self.path).as_posix() if path != self.path else path.name for path in paths]
            if names:
                more = f" and {len(names) - 5:,} more" if len(names) > 5 else ""
                lines.append(f"{note}: {', '.join(sorted(names)[:5])}{more}")
        return "\n".join([*lines, self._total]).strip()

    def _read(self, path: Path, chat: Chat, record_end: str) -> Iterator[bytes]:
        if self._is_library:
            self._notes["read from Python's standard library"].append(path)
            yield path.read_bytes()
            return
        try:
            text, encoding = _decode(path, self._encoding)
            if (records := self._records(text, path.suffix.lower())) is None:
                texts = iter([text])
                note = f"read as {encoding}"
            else:
                texts = (found + record_end for found in self._texts(records, chat))
                note = f"read as records in {encoding}"
            first = next(texts, "")
            if not first.strip():
                raise LeftOut("empty")
            self._notes[note].append(path)
            yield first.encode(errors="replace")
            yield from (more.encode(errors="replace") for more in texts)
        except LeftOut as why:
            self._notes[f"left out, {why}"].append(path)
        except OSError as error:
            self._notes[f"left out, {error.strerror}"].append(path)
        except ValueError as error:
            raise ValueError(f"{path}, {error}") from None

    def _records(self, text: str, suffix: str) -> Records | None:
        if suffix in (".csv", ".tsv"):
            return self._rows(text, suffix)
        return _json_records(text, suffix) if suffix in (".json", ".jsonl", ".ndjson") else None

    def _fields(self, names: Any) -> tuple[str, ...]:
        """Return the fields that hold the text, out of ``names``."""
        known = [(self._field,)] if self._field else [("text",), ("messages",), ("prompt", "completion")]
        return next((fields for fields in known if all(field in names for field in fields)), ())

    def _without_fields(self, names: Any) -> str:
        wanted = f"`{self._field}`" if self._field else _FIELDS
        return f"has {', '.join(islice(names, 8)) or 'no fields'} instead of {wanted} (--text-field names another)"

    def _texts(self, records: Records, chat: Chat) -> Iterator[str]:
        for number, (place, record) in enumerate(records):
            record = {key.strip().lower(): value for key, value in record.items()} if isinstance(record, dict) else {}
            if not (fields := self._fields(record)):
                why = self._without_fields(record)
                raise ValueError(f"{place}: the record {why}") if number else LeftOut(why)
            try:
                text = _text_of([record[field] for field in fields if record[field]], fields, chat)
            except ValueError as error:
                raise ValueError(f"{place}: {error}") from None
            if text.strip():
                yield text

    def _rows(self, text: str, suffix: str) -> Records:
        """Yield the rows of a table. Its delimiter is the one that finds the text's columns in the longest header."""
        csv.field_size_limit(2**31 - 1)
        headers = {delimiter: _header(text, delimiter, self._fields) for delimiter in ",;\t|"}
        delimiter = max(headers, key=lambda delimiter: len(headers[delimiter][1]))
        skipped, names = headers[delimiter]
        if not names:
            raise LeftOut(self._without_fields([text.strip().partition("\n")[0][:80]]))
        # Spreadsheets quote the cells of a TSV file; other programs write quotes as they are in the text.
        quoting = csv.QUOTE_NONE if suffix == ".tsv" and not _is_quoted(text, delimiter) else csv.QUOTE_MINIMAL
        # People type a space after a comma. After a tab, and in a table of one column, it belongs to the text.
        skips = delimiter != "\t" and len(names) > 1
        rows = csv.reader(io.StringIO(text), delimiter=delimiter, quoting=quoting, skipinitialspace=skips, strict=True)
        try:
            for row in islice(rows, skipped, None):
                cells = [delimiter.join(row)] if len(names) == 1 else row
                if any(cell.strip() for cell in cells[len(names) :]):
                    raise csv.Error(f"{len(cells)} cells under {len(names)} columns")
                if [cell.strip().lower() for cell in cells] != names:  # joined files repeat their header
                    yield f"line {rows.line_num}", dict.fromkeys(names) | dict(zip(names, cells, strict=False))
        except csv.Error as error:
            raise ValueError(f"line {rows.line_num}: {error}. Put text in double quotes, and double its own.") from None


def _header(text: str, delimiter: str, has_text: Callable[[list[str]], object]) -> tuple[int, list[str]]:
    """Return the number of rows up to the header, and its names; none if it has no column with text."""
    rows = csv.reader(io.StringIO(text[:_HEAD]), delimiter=delimiter, skipinitialspace=True)
    for number, row in enumerate(islice(rows, 20), start=1):
        names = [cell.strip().lower() for cell in row]
        if has_text(names):
            return number, names
        if sum(map(bool, names)) > 1:  # neither a title nor an empty row
            break
    return 0, []


def _is_quoted(text: str, delimiter: str) -> bool:
    try:
        return all(True for _ in csv.reader(io.StringIO(text), delimiter=delimiter, strict=True))
    except csv.Error:
        return False


def _json_records(text: str, suffix: str) -> Records:
    """Yield the values that follow each other in ``text``, and of an array its elements."""
    decoder = json.JSONDecoder()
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
            yield from ((f"record {number}", record) for number, record in enumerate(value, start=1))
        else:
            yield f"line {line}", value
        line += text.count("\n", found.start(), end)


def _text_of(values: list[Any], fields: tuple[str, ...], chat: Chat) -> str:
    """Return the text of a record, from the values of its ``fields`` that are not empty."""
    if fields == ("messages",):
        values = [json.loads(value) if isinstance(value, str) else value for value in values]  # a cell of a table
    if any(isinstance(value, (list, dict)) for value in values):
        try:
            return chat([_message(message) for value in values for message in value])
        except TypeError, KeyError:
            raise ValueError(f"`{fields[0]}` must be text, or a list of messages with `role` and `content`") from None
    first, second = [*map(str, values), "", ""][:2]
    touch = first and second and not (first[-1].isspace() or second[0].isspace())
    return first + ("\n" if touch else "") + second


def _message(message: Any) -> dict[str, Any]:
    content = message["content"] or ""
    if not isinstance(content, str):
        content = "".join(part["text"] for part in content if part["type"] == "text")
    return message | {"role": message["role"], "content": content}


def _decode(path: Path, code_page: str | None) -> tuple[str, str]:
    """Return a file's text with Unix line ends, and its encoding; raise :class:`LeftOut` if it is not text."""
    encodings = [*_UNICODE, code_page or "cp1252"]
    matches = charset_normalizer.from_bytes(path.read_bytes(), cp_isolation=encodings, threshold=_MOST_MESS)
    if not matches:
        raise LeftOut("not text, or in another encoding (--encoding names it)")
    match = min(matches, key=lambda match: match.encoding != "utf_8")  # `best` can prefer cp1252 to valid UTF-8
    text = str(match)
    if text.startswith(_TYPESET) or len(_CONTROL.findall(text, 0, _HEAD)) > 1 + min(len(text), _HEAD) / 100:
        raise LeftOut("not text")
    name = match.encoding.replace("_", "-")
    if name == "cp1252" and code_page is None:
        name += " (a guess; --encoding names another)"
    return re.sub("[\ufeff\0]", "", text).replace("\r\n", "\n").replace("\r", "\n"), name
