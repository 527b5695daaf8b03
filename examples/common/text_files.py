"""The documents in a user's file or folder: plain text, and records in JSON Lines, JSON or CSV."""

import os
import re
import sysconfig
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import charset_normalizer

from common.image_data import DataNotFoundError
from common.text_formats import LeftOut, Records, json_records, table_records
from common.text_records import Chat, Entries, Fields, as_lines
from lightning_gossip import __version__

_UNICODE = ("utf_8", "utf_16", "utf_16_le", "utf_16_be", "utf_32")
_MOST_MESS = 0.5  # charset-normalizer's default refuses French with many accents
_TYPESET = ("%PDF-", "%!PS", "{\\rtf")  # these can consist of printable characters
_CONTROL = re.compile("[\0-\x08\x0e-\x19\x1c-\x1f]")
_HEAD = 1 << 16


class Texts:
    """The files at a path, and a record of what was read from them.

    Args:
        path: a file or a folder; None stands for Python's standard library without its tests. That differs between
            installations, so it only suits benchmarks on one host.
        encoding: the encoding of files that are not Unicode; None for cp1252.
        field: the column or key with the text of a record; None for the usual ones.
        tsv_quotes: see :func:`table_records`.

    Raises:
        DataNotFoundError: if there is no such path.
    """

    def __init__(
        self, path: Path | None, encoding: str | None = None, field: str | None = None, tsv_quotes: str | None = None
    ) -> None:
        self.path = Path(sysconfig.get_path("stdlib")) if path is None else path.expanduser()
        self._encoding = encoding
        self._fields = Fields(field and field.lower())
        self._tsv_quotes = tsv_quotes
        self._is_library = path is None
        self._notes: dict[str, list[Path]] = defaultdict(list)
        self._without_text: Counter[Path] = Counter()
        self._first_without_text: dict[Path, str] = {}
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
        return repr((stats, self._encoding, self._fields, self._tsv_quotes, __version__))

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
        notes = {note: list(map(self._name, paths)) for note, paths in self._notes.items()}
        notes["left out, records without text"] = [
            f"{self._name(path)} ({count:,}, first: {self._first_without_text[path]})"
            for path, count in self._without_text.items()
        ]
        lines = []
        for note, names in sorted(notes.items()):
            if names:
                more = f" and {len(names) - 5:,} more" if len(names) > 5 else ""
                lines.append(f"{note}: {', '.join(sorted(names)[:5])}{more}")
        return "\n".join([*lines, self._total]).strip()

    def _name(self, path: Path) -> str:
        return path.name if path == self.path else path.relative_to(self.path).as_posix()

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
                texts = (found + record_end for found in self._texts(path, records, chat))
                note = f"read as records in {encoding}"
            first = next(texts, "")
            if not first and self._without_text[path]:
                return  # the report counts its records
            if not first.strip():
                raise LeftOut("empty")
            self._notes[note].append(path)
            yield first.encode(errors="replace")
            yield from (more.encode(errors="replace") for more in texts)
        except LeftOut as why:
            self._notes[f"left out, {why}"].append(path)
            del self._without_text[path]
        except OSError as error:
            self._notes[f"left out, {error.strerror}"].append(path)
        except ValueError as error:
            raise ValueError(f"{path}, {error}") from None

    def _records(self, text: str, suffix: str) -> Records | None:
        if suffix in (".csv", ".tsv"):
            return table_records(text, suffix, self._fields, self._tsv_quotes)
        return json_records(text, suffix) if suffix in (".json", ".jsonl", ".ndjson") else None

    def _texts(self, path: Path, records: Records, chat: Chat) -> Iterator[str]:
        """Yield the text of each record, and count those that have none.

        Raises:
            LeftOut: if the first record lacks the fields, and no text follows up to the end or to a broken record.
        """
        lack = None  # of the first record
        has_text = False
        try:
            for place, entries in records:
                if lack is None:
                    lack = self._fields.lack(entries)
                text = self._text_at(place, entries, chat)
                if text.strip():
                    has_text = True
                    yield text
                else:
                    self._without_text[path] += 1
                    self._first_without_text.setdefault(path, f"{place} {self._fields.why_no_text(entries)}")
        except ValueError as error:
            if has_text or not lack:
                raise
            raise LeftOut(f"{lack}; {error}") from None  # such as a log whose last line is cut off
        if lack and not has_text:
            raise LeftOut(lack)

    def _text_at(self, place: str, entries: Entries, chat: Chat) -> str:
        try:
            return self._fields.text_of(entries, chat)
        except ValueError as error:
            raise ValueError(f"{place}: {error}") from None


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
