"""Detect the layout of a CSV file, and read it so that an invalid line loses only that line.

The columns that the user asks for determine most of the layout: the header is the line that has them all, and the
separator is the one that makes it so. A file without such a line is judged by its shape, for the error message only.
If the user names the columns, their number determines the separator.

The file is parsed here and not by pyarrow, whose reader infers each column's type from the first block, and fails at
the first value of another type, at a stray quote, and at a record longer than a block. Here fields stay text, exactly
as in the file. Memory is bounded by the maximum length of a record.
"""

from __future__ import annotations

import csv
import re
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Literal, TextIO

from ...cluster.errors import InvalidRequest
from .column_names import loose
from .csv_escapes import DATABASE_NULL, Backslashes
from .options import MAX_RECORD_MB, Escapes, FileOptions
from .rejects import Rejects

SAMPLE_CHARS = 1 << 20

_SAMPLE_RECORDS = 1_000
_LINES_ABOVE = 50  # how far down a header is searched
_SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
_NAMED_SEPARATORS = {"tab": "\t", "\\t": "\t", "comma": ",", "semicolon": ";", "space": " ", "pipe": "|"}
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?[\r\n]*', re.IGNORECASE)  # Excel writes and reads this
_NUMBER = re.compile(r"[0-9]+")
_DATA = re.compile(r" *[-+]?[0-9][-+0-9.,:/ TZ]*|[0-9]{1,2}[-/ ][A-Za-z]{3}[-/ ][0-9].*")  # a number, date or time
_NO_HEADER = "the first line looks like data: if the file has no header line, name all its columns by --columns"
_PANDAS_UNNAMED = re.compile(r"Unnamed: [0-9]+")
_DIGIT = re.compile(r"[0-9]")
_BARE_LINE_FEED = re.compile(r"(?<![\\\r])\n|\\\\\n")
_ANNOTATIONS = frozenset({"#group", "#datatype", "#default"})  # InfluxDB writes such lines above each header
_WORDS = re.compile(r"[^\W\d_][\w ]*\w")
_NO_TEXT = frozenset({"na", "nan", "null", "none", "true", "false"})  # even where all texts are in quotes, these aren't
_WHICH_DIALECT = (
    "pass --escapes database if it is in the text format of PostgreSQL, MySQL or ClickHouse, and else --escapes none"
)

Record = tuple[int, list[str]]  # the number of lines above it, and its fields

MAX_RECORD_CHARS = MAX_RECORD_MB << 20
CHUNK_RECORDS = 8_192
CHUNK_CHARS = 8 << 20


# ---------------------------------------------------------------- the layout of a file


@dataclass
class CsvLayout:
    """How to read a CSV file.

    * `above`: lines above the header, or above the records if `has_header` is false.
    * `header`: its fields as they are written. `keys`: the wanted names, by which a further header is recognised.
    * `annotations`: first fields of lines that belong to each header.
    * `width`: fields of a record. `names`: the columns to load, `places`: where they are among the fields.
    * `empty`: fields without a name and, as far as seen, without data.
    * `quoted`: whether quotes enclose fields; they are text otherwise.
    * `escapes`: what backslashes mean; None until the first one is read.
    * `null`: what stands for null in a field without quotes, if anything does.
    * `asks_for_null`: whether a field `\\N` refuses the file, since the user has not said what it means.
    * `spaced`: whether blanks follow the separators.
    * `line_end`: what ends a record of the format `database`, in which a carriage return may also be text.
    """

    separator: str
    above: int = 0
    header: list[str] = field(default_factory=list)
    keys: Sequence[str] = ()
    annotations: frozenset[str] = frozenset()
    width: int = 0
    names: list[str] = field(default_factory=list)
    places: list[int] = field(default_factory=list)
    empty: list[int] = field(default_factory=list)
    quoted: bool = True
    escapes: Escapes | None = None
    null: str | None = None
    asks_for_null: bool = False
    spaced: bool = False
    line_end: str = "\n"
    notes: list[str] = field(default_factory=list)

    @property
    def has_header(self) -> bool:
        return bool(self.header)

    @property
    def separator_name(self) -> str:
        return _SEPARATORS.get(self.separator, repr(self.separator))

    @property
    def telling_name(self) -> str | None:
        """A field that any further header has, as the reader gives it. Records without it need no closer look."""
        keys = set(map(loose, self.keys))
        names = [name for name in self.header if loose(name) in keys] or self.header
        return (names[-1].lstrip() if self.spaced else names[-1]) if names else None

    def describe(self) -> str:
        """Say how the columns were found, for a message about one that is missing."""
        may_be_data = self.has_header and any(map(_DATA.fullmatch, self.names))
        return f"separated by {self.separator_name}" + (f"; {_NO_HEADER}" if may_be_data else "")

    def repeats_header(self, fields: list[str]) -> bool:
        """Return whether a record is the header again, or an annotation of it, as where files were joined."""
        first = fields[0].removeprefix("\ufeff").strip('" ')  # after a byte-order mark, quotes were read as text
        return first in self.annotations or _stripped([first, *fields[1:]]) == _stripped(self.header)

    def is_other_header(self, fields: list[str]) -> bool:
        """Return whether a record names the wanted columns, and has nothing else that may be a time."""
        names = set(_stripped(fields))
        return names >= set(_stripped(self.keys)) and not any(map(_DIGIT.search, names - set(_stripped(self.header))))


def _stripped(fields: Sequence[str]) -> list[str]:
    return [text.strip() for text in fields]


def find_layout(lines: list[str], usual: str, options: FileOptions, wanted: Sequence[str], file: str) -> CsvLayout:
    """Return the layout of a file that begins with these lines.

    `usual`: the separator that the format suggests. `wanted`: columns that the header must have. Raises
    InvalidRequest.
    """
    given, columns = options.separator, options.columns
    if given is not None:
        given = _NAMED_SEPARATORS.get(given, given)
        if len(given) != 1 or given in '"\r\n':
            raise InvalidRequest(f"--separator {given!r}: pass one character, or 'tab'")
    csv.field_size_limit(max(csv.field_size_limit(), MAX_RECORD_CHARS))
    first = 0
    if lines and (hint := _SEPARATOR_LINE.fullmatch(lines[0])):
        given, first = given or hint[1], 1
    separators = [given] if given else list(dict.fromkeys([usual, *_SEPARATORS]))
    samples = {each: _records(lines, first, each, options.escapes) for each in separators}
    having_all = _with_columns(samples, columns or wanted)
    if columns and not having_all:
        separator, at, names = _by_width(samples, len(columns), file), -1, list(columns)
    elif found := having_all or _with_columns(samples, wanted[:2]) or _by_shape(samples):
        separator, at, names = found
    else:
        raise InvalidRequest(f"{file} is empty: a CSV file must begin with a header line", is_empty=True)
    records = samples[separator]
    layout = CsvLayout(separator, above=records[at][0] if at >= 0 else first, null=options.null)
    rows = [fields for _, fields in records[at + 1 :]]
    if at >= 0:
        layout.header, layout.keys = records[at][1], wanted if having_all else ()
        layout.annotations = _ANNOTATIONS.intersection(fields[0] for _, fields in records[:at])
        rows = [fields for fields in rows if not layout.repeats_header(fields)]
    if having_all:
        _refuse_records_above(records[:at], rows, file)
    # The latter is for the message about the column.
    if separator != (given or usual) or (wanted and layout.has_header and not having_all):
        layout.notes.append(f"read as separated by {layout.separator_name}")
    if at > 0:
        layout.notes.append(f"{layout.above} lines above the header were left out")
    if having_all and not columns and any(map(_DATA.fullmatch, wanted)):
        layout.notes.append(_NO_HEADER)
    _choose_columns(layout, names, rows, wanted, file)
    layout.spaced = names != records[at][1] if layout.has_header else _is_spaced(records)
    is_export = "value_base64" in names  # lines within its values may look like records with escaped quotes
    layout.escapes = options.escapes or ("none" if is_export else None)
    _choose_dialect(layout, lines[layout.above :], file)
    return layout


def _choose_dialect(layout: CsvLayout, lines: list[str], file: str) -> None:
    """Decide on quotes and nulls. Raises InvalidRequest if quotes may be text as well as enclose fields."""
    if layout.escapes == "database":
        layout.quoted = layout.spaced = False
        layout.null = DATABASE_NULL if layout.null is None else layout.null
        layout.line_end = "\n" if any(map(_BARE_LINE_FEED.search, lines)) else "\r\n"
        return
    layout.asks_for_null = layout.null is None and layout.escapes != "none"
    if layout.separator != "\t":
        return
    layout.quoted = _has_quoted_fields(lines, layout.width)
    if not layout.quoted:
        layout.notes.append("quotes were read as text, as they don't enclose whole fields")
    elif layout.escapes is None and (cell := _needlessly_quoted(lines[layout.has_header :], layout.width)):
        raise InvalidRequest(f"{file}: the quotes of {cell[:40]} may be part of the text: {_WHICH_DIALECT}")


def _records(lines: list[str], first: int, separator: str, escapes: Escapes | None) -> list[Record]:
    """Parse the first records without blank ones."""

    def records() -> Iterator[Record]:
        quoting: Literal[0, 3] = csv.QUOTE_NONE if escapes == "database" else csv.QUOTE_MINIMAL
        reader = csv.reader(lines[first:], delimiter=separator, quoting=quoting)
        above = first
        for fields in reader:
            if fields:
                yield above, fields
            above = first + reader.line_num

    return list(islice(records(), _SAMPLE_RECORDS))


def _refuse_records_above(above: list[Record], rows: list[list[str]], file: str) -> None:
    """Raise InvalidRequest if a line that would be left out as a title is like the rows, as in a sorted file."""

    def shape(fields: list[str]) -> tuple[bool | None, ...]:
        return tuple(bool(_DATA.fullmatch(cell)) if cell else None for cell in fields)

    shapes = {each for each in map(shape, rows if above else ()) if True in each}
    for lines_above, fields in above:
        # A title may be a label and a date, and so look like a row of two columns.
        if sum(map(bool, fields)) > 2 and shape(fields) in shapes:
            raise InvalidRequest(
                f"{file}: line {lines_above + 1} looks like a row, but is above the header: move the header to the "
                "top, or remove that line"
            )


def _with_columns(samples: dict[str, list[Record]], wanted: Sequence[str]) -> tuple[str, int, list[str]] | None:
    """Find the first record with all wanted columns: its separator, its index, and the names in it."""
    if not wanted:
        return None
    for clean, key in ((str, str), (str.strip, str), (str.strip, loose)):
        for separator, records in samples.items():
            for at, (_, fields) in enumerate(records[:_LINES_ABOVE]):
                names = [clean(name) for name in fields]
                if set(map(key, wanted)) <= set(map(key, names)):
                    return separator, at, names
    return None


def _by_shape(samples: dict[str, list[Record]]) -> tuple[str, int, list[str]] | None:
    """Find the likely header: the first line if the usual separator splits it, or else the widest of other readings."""
    likely = []
    for separator, records in samples.items():
        if not records:
            continue
        if len(records[0][1]) > 1:
            likely.append((separator, 0, records[0][1]))
            continue
        width = Counter(len(fields) for _, fields in records).most_common(1)[0][0]
        at = next(at for at, (_, fields) in enumerate(records) if len(fields) == width)
        at = at if at < _LINES_ABOVE else 0
        likely.append((separator, at, records[at][1]))
    if not likely or (likely[0][1] == 0 and len(likely[0][2]) > 1):
        return likely[0] if likely else None
    return max(likely, key=lambda each: len(each[2]))


def _by_width(samples: dict[str, list[Record]], width: int, file: str) -> str:
    """Return the separator that gives most records this number of fields. Raises InvalidRequest if none gives any."""

    def fitting(separator: str) -> int:
        return sum(len(fields) >= width and not any(fields[width:]) for _, fields in samples[separator])

    best = max(samples, key=fitting)
    if not fitting(best) and (found := _by_shape(samples)):
        separator, _, fields = found
        raise InvalidRequest(
            f"{file} has {len(fields)} fields in a line (separated by {CsvLayout(separator).separator_name}), but "
            f"--columns has {width} names: name each field"
        )
    return best


def _is_spaced(records: list[Record]) -> bool:
    cells = [cell for _, fields in records for cell in fields[1:] if cell]
    return bool(cells) and all(cell.startswith(" ") for cell in cells)


def _choose_columns(
    layout: CsvLayout, names: list[str], rows: list[list[str]], wanted: Sequence[str], file: str
) -> None:
    """Leave out columns without data: unnamed empty ones, and the row numbers that pandas and R write."""
    width = Counter(map(len, rows)).most_common(1)[0][0] if rows else len(names)
    may_be_of_r = layout.has_header and layout.separator != "," and width == len(names) + 1
    if may_be_of_r and _are_numbers(rows, width, distinct=True):
        names = ["", *names]  # R names all columns but this
    unnamed = [at for at, name in enumerate(names) if not name.strip() and name not in wanted]
    layout.empty = [at for at in unnamed if not any(row[at] for row in rows if len(row) > at)] if rows else unnamed
    numbers = names[0] not in wanted and (0 in unnamed or _PANDAS_UNNAMED.fullmatch(names[0]))
    if numbers and 0 not in layout.empty and _are_numbers(rows, width):
        layout.notes.append("the first column was left out: it has no name, and only row numbers")
        left_out = {0, *layout.empty}
    else:
        left_out = set(layout.empty)
    layout.width = len(names)
    layout.places = [at for at in range(len(names)) if at not in left_out]
    layout.names = distinct([names[at] for at in layout.places], wanted, file, layout.notes)


def _are_numbers(rows: list[list[str]], width: int, *, distinct: bool = False) -> bool:
    """Return whether the first fields of the rows are whole numbers."""
    cells = [row[0] for row in rows if len(row) == width]
    return all(map(_NUMBER.fullmatch, cells)) and (not distinct or len(set(cells)) == len(cells))


def distinct(names: Sequence[str], wanted: Sequence[str], file: str, notes: list[str]) -> list[str]:
    """Number the columns that have the name of another one. Raises InvalidRequest if that is a wanted one."""
    taken: list[str] = []
    for name in names:
        new = name
        if name in taken:
            if not wanted or name in wanted:
                raise InvalidRequest(f"{file}: more than one column is named {name!r}: give each column a unique name")
            number = 2
            while (new := f"{name}_{number}") in taken or new in names:
                number += 1
            notes.append(f"another column named {name!r} was loaded as {new!r}")
        taken.append(new)
    return taken


def _has_quoted_fields(lines: list[str], width: int) -> bool:
    """Return whether quotes enclose fields in a file separated by tabs, as Excel and pandas write them.

    Many programs write such files without quoting. Each line is a whole record then, and quotes appear where no quoting
    program leaves them as they are: in front of a field but not at its end, or within it.
    """
    plain = False
    for line in lines[:_SAMPLE_RECORDS]:
        cells = line.rstrip("\r\n").split("\t")
        if len(cells) != width and line.strip():
            return True
        for cell in cells if '"' in line else ():
            is_enclosed = len(cell) > 1 and cell[0] == cell[-1] == '"'
            inner = cell[1:-1] if is_enclosed else cell
            if is_enclosed and '""' in inner and '"' not in inner.replace('""', ""):
                return True
            plain |= '"' in inner
    return not plain


def _needlessly_quoted(lines: list[str], width: int) -> str | None:
    """Return words in quotes between tabs, if their column has the like without: no program quotes in this way."""
    rows = [line.rstrip("\r\n").split("\t") for line in lines[:_SAMPLE_RECORDS]]
    column: tuple[str, ...]
    for column in zip(*(row for row in rows if len(row) == width), strict=True):
        enclosed = [cell for cell in column if cell[:1] == cell[-1:] == '"' and _WORDS.fullmatch(cell[1:-1])]
        bare = [cell for cell in column if _WORDS.fullmatch(cell) and cell.lower() not in _NO_TEXT] if enclosed else []
        for cell in enclosed if bare else ():
            # Some programs quote what has blanks, or would be taken for null.
            if cell[1:-1].lower() not in _NO_TEXT and (" " not in cell or any(" " in other for other in bare)):
                return cell
    return None


# ---------------------------------------------------------------- reading


def read_csv(
    open_text: Callable[[], TextIO],
    layout: CsvLayout,
    rejects: Rejects,
    notes: list[str],
    name: str,
    max_chars: int = MAX_RECORD_CHARS,
) -> Iterator[tuple[list[Sequence[str | None]], list[int]]]:
    """Yield the records of a CSV file in chunks: the columns of `layout.names`, and the line numbers.

    Records with a wrong number of fields or with text that is not UTF-8 are rejected. After a misplaced quote, one line
    is rejected and reading continues with the next line, so that an unclosed quote does not swallow the rest; in a file
    separated by tabs such a quote is text. Blank lines are skipped, as are those with only separators, and repeats of
    the header. Raises InvalidRequest for another header, and for backslashes whose meaning the user has to name.
    """
    csv.field_size_limit(max(csv.field_size_limit(), max_chars))
    quoting: Literal[0, 3] = csv.QUOTE_MINIMAL if layout.quoted else csv.QUOTE_NONE
    by_tabs = layout.separator == "\t" and layout.escapes != "database"
    records: list[Sequence[str | None]] = []
    numbers: list[int] = []
    chars = 0
    backslashes = Backslashes(layout.separator, spaced=layout.spaced)
    telling_name = layout.telling_name

    def unescaped(line: str, in_quotes: bool) -> str:
        if layout.escapes is None:
            layout.escapes = _detect_escapes(open_text, backslashes, layout, name, max_chars)
            if layout.escapes != "none":
                notes.append(f"backslashes were read as by --escapes {layout.escapes}; --escapes none keeps them")
        return backslashes.for_reader(line, layout.escapes, in_quotes=in_quotes)

    with open_text() as file:
        lines = _Lines(file, unescaped, max_chars)
        lines.skip(layout.above)
        if layout.has_header:
            next(csv.reader(lines, delimiter=layout.separator, quoting=quoting, escapechar="\\"), None)
            lines.finish()
        reader: Iterator[list[str]] = csv.reader(
            lines,
            strict=True,
            delimiter=layout.separator,
            quoting=quoting,
            skipinitialspace=layout.spaced,
            escapechar="\\",
        )
        if layout.escapes == "database":
            reader = iter(partial(backslashes.database_record, lines, layout.line_end), None)
        null = DATABASE_NULL if layout.asks_for_null else layout.null
        while True:
            try:
                fields = next(reader)
                if by_tabs and lines.are_records(layout):
                    raise csv.Error("a quote joins lines that are complete records")
            except StopIteration:
                break
            except csv.Error as error:  # the quotes are wrong, so the end of the record is unknown
                number, text = lines.drop_first()
                fields = text.rstrip("\r\n").split("\t")
                if not by_tabs or len(fields) != layout.width or len(text) > max_chars:
                    rejects.add(number, "malformed CSV", text.rstrip("\r\n"), str(error))
                    continue
            else:
                number, text = lines.drop()
            if not any(fields) or (len(fields) < layout.width and text.isspace()):
                continue
            if telling_name in fields or layout.annotations:
                if layout.repeats_header(fields):
                    continue
                if layout.keys and layout.is_other_header(fields):
                    raise InvalidRequest(
                        f"{name}: line {number} is the header of a further table, whose columns differ from those of "
                        "the first: give each table a file of its own"
                    )
            if (len(fields) != layout.width or layout.empty) and not _fit(fields, layout):
                detail = f"{len(fields)} instead of {len(layout.names)}"
                rejects.add(number, "wrong number of fields", text.rstrip("\r\n"), detail)
                continue
            if not text.isascii() and not _is_unicode(text):
                rejects.add(number, "not UTF-8", text.rstrip("\r\n"))
                continue
            chars += len(text)
            if null is not None and null in text and (nulls := _nulls(text, null, backslashes, layout)):
                if layout.asks_for_null:
                    raise _which_null(name, number)
                records.append([None if at in nulls else cell for at, cell in enumerate(fields)])
            else:
                records.append(fields)
            numbers.append(number)
            if len(records) >= CHUNK_RECORDS or chars >= CHUNK_CHARS:
                yield _columns(records, layout), numbers
                records, numbers, chars = [], [], 0
    if records:
        yield _columns(records, layout), numbers


def _detect_escapes(
    open_text: Callable[[], TextIO], backslashes: Backslashes, layout: CsvLayout, name: str, max_chars: int
) -> Escapes:
    """Return what backslashes mean; the lines that tell may be anywhere. Raises InvalidRequest if that is ambiguous."""

    def lines() -> Iterator[str]:
        with open_text() as whole:
            yield from iter(lambda: whole.readline(max_chars), "")

    escapes = backslashes.detect(lines(), layout.width) if layout.quoted else "none"
    if backslashes.may_be_of_database(lines(), escapes):
        raise InvalidRequest(
            f"{name} has backslashes that may be escapes, as in \\n or \\\\: {_WHICH_DIALECT}. For MySQL's fields "
            "in quotes, pass --escapes enclosed --null '\\N'"
        )
    return escapes


def _nulls(text: str, null: str, backslashes: Backslashes, layout: CsvLayout) -> set[int]:
    """Return the places of the fields of a record that are written as `null`."""
    record = text.removesuffix(layout.line_end) if layout.escapes == "database" else text.rstrip("\r\n")
    if layout.quoted or layout.escapes == "database":
        fields = backslashes.as_written(record, layout.escapes or "none")
    else:
        fields = record.split(layout.separator)
    return {at for at, cell in enumerate(fields) if cell == null}


def _which_null(name: str, line: int) -> InvalidRequest:
    return InvalidRequest(
        f"{name}: line {line} has the field \\N, which databases write for null: pass --escapes database for the text "
        "format of PostgreSQL, MySQL or ClickHouse, --null '\\N' for their CSV, or --escapes none to keep it as text"
    )


class _Lines:
    """Lines for a `csv.reader`. It tracks the lines of the current record, and can return them to be read again."""

    def __init__(self, file: TextIO, unescaped: Callable[[str, bool], str], max_chars: int) -> None:
        """`unescaped`: prepares a line with a backslash, given whether it continues a record."""
        self._file = file
        self._max_chars = max_chars
        self._unescaped = unescaped
        self._returned: deque[str] = deque()
        self._taken: list[str] = []
        self._taken_chars = 0
        self.line = 1  # number of the current record's first line

    def __iter__(self) -> _Lines:
        return self

    def __next__(self) -> str:
        line = self._returned.popleft() if self._returned else self._file.readline(self._max_chars + 1)
        if not line:
            raise StopIteration
        if len(line) > self._max_chars:
            self._skip_rest_of_line(line)
        self._taken.append(line)
        self._taken_chars += len(line)
        if self._taken_chars > self._max_chars:
            raise csv.Error(f"longer than {self._max_chars >> 20} MiB (--max-record-mb); is a quote not closed?")
        return self._unescaped(line, len(self._taken) > 1) if "\\" in line else line

    def skip(self, count: int) -> None:
        """Skip lines above the header."""
        for _ in range(count):
            next(self)
            self.finish()

    def are_records(self, layout: CsvLayout) -> bool:
        """Return whether the current record's lines, which quotes join, are records of their own between tabs."""
        tabs = layout.width - 1
        return len(self._taken) > 1 and all(line[0] != "\t" and line.count("\t") == tabs for line in self._taken)

    def finish(self) -> int:
        """End the current record, and return the number of its first line."""
        first = self.line
        self.line += len(self._taken)
        self._taken, self._taken_chars = [], 0
        return first

    def drop(self) -> tuple[int, str]:
        """Drop the whole record; return the number of its first line, and its text."""
        text = "".join(self._taken)
        return self.finish(), text

    def drop_first(self) -> tuple[int, str]:
        """Drop only the record's first line; return its number and text, and continue with the next line."""
        first, *others = self._taken
        self._returned.extendleft(reversed(others))
        self._taken = [first]
        return self.finish(), first

    def _skip_rest_of_line(self, line: str) -> None:
        while line and not line.endswith(("\n", "\r")):
            line = self._file.readline(MAX_RECORD_CHARS)


def _fit(fields: list[str], layout: CsvLayout) -> bool:
    """Add or remove empty fields that belong to no column; return whether the record fits then."""
    if any(fields[layout.width :]) or any(fields[at] for at in layout.empty if at < len(fields)):
        return False
    del fields[layout.width :]
    while len(fields) < layout.width and len(fields) in layout.empty:
        fields.append("")
    return len(fields) == layout.width


def _columns(records: list[Sequence[str | None]], layout: CsvLayout) -> list[Sequence[str | None]]:
    columns = list(zip(*records, strict=True))
    return [columns[at] for at in layout.places]


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
