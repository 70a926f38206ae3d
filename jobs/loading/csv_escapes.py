"""Backslashes in CSV, which are text by the standard, but which some programs write in front of quotes. *Pure*.

- `enclosed`, as Spark and MySQL write: within a field in quotes, a backslash escapes a quote or a backslash.
- `all`, as cqlsh and Python's `csv` with an `escapechar` write: in any field, and also a separator or a line's end.

In front of anything else a backslash stays, as in `C:\\dir`. Which of these applies shows in the number of fields.

`database` is the text format of PostgreSQL, MySQL and ClickHouse: quotes are text, `\\n` is a line break and `\\N`
null. Nothing shows whether `C:\\new` is meant so, and therefore the user has to say it.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice

from .options import Escapes

DATABASE_NULL = "\\N"

_TELLING_LINES = 1_000  # that decide
_IN_QUOTES = r'(?:[^"\\]++|\\.|"")*+'
_ESCAPE = re.compile(r"\\(.?)", re.DOTALL)
_QUOTE_OR_BACKSLASH = {'"': '""', "\\": "\\"}
_CONTROLS = {"0": "\0", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_END_OF_DATA = "\\."  # a line of pg_dump


class Backslashes:
    """Reads the lines of a file with this separator. `spaced`: blanks follow it."""

    def __init__(self, separator: str, *, spaced: bool) -> None:
        self._separator = separator
        self._spaced = spaced
        start = rf"(?:^|(?<={re.escape(separator)})){' *' if spaced else ''}"
        self._enclosed = re.compile(rf'{start}"{_IN_QUOTES}"?', re.DOTALL)
        self._escaped = f'"\\\r\n{separator}'
        self._telling = re.compile(rf'\\["\r\n{re.escape(separator)}]')
        blanks, between = " *" if spaced else "", re.escape(separator)
        bare, escaped = rf"[^{between}]*+", rf"(?:[^{between}\\]++|\\.?)*+"
        fields: dict[Escapes, str] = {
            "none": rf'{blanks}("(?:[^"]++|"")*+"|{bare})',
            "enclosed": rf'{blanks}("{_IN_QUOTES}"|{bare})',
            "all": rf'{blanks}("{_IN_QUOTES}"|{escaped})',
            "database": f"({escaped})",
        }
        self._fields = {escapes: re.compile(field + between, re.DOTALL) for escapes, field in fields.items()}
        self._doubled_quote = re.compile(rf'{start}"[^"]*+""')

    def as_written(self, record: str, escapes: Escapes) -> list[str]:
        """Return the fields of a record, which has no line end, with their quotes and backslashes."""
        return self._fields[escapes].findall(record + self._separator)

    def database_record(self, lines: Iterator[str], line_end: str) -> list[str]:
        """Read the next record of the format `database`. Raises StopIteration at the end, and csv.Error."""
        parts = [next(lines)]
        # MySQL writes a backslash before a line feed, and nothing before a carriage return.
        while not parts[-1].endswith("\n") or _ends_in_escape(parts[-1].rstrip("\r\n")):
            if (line := next(lines, None)) is None:
                raise csv.Error("the file ends within a record")
            parts.append(line)
        record = "".join(parts).removesuffix(line_end)
        if "\\" not in record:
            return record.split(self._separator)
        fields = [] if record == _END_OF_DATA else self.as_written(record, "database")
        return [_ESCAPE.sub(lambda found: _CONTROLS.get(found[1], found[1]), field) for field in fields]

    def may_be_of_database(self, lines: Iterable[str], escapes: Escapes) -> bool:
        """Return whether a database may have written these lines, and meant other texts than by `escapes`."""
        of_databases = {*_CONTROLS, *"N'\\\n", self._separator}
        seen: set[str] = set()
        for line in islice((line for line in lines if "\\" in line and line.strip() != _END_OF_DATA), _TELLING_LINES):
            seen.update(_ESCAPE.findall(line))
            if not seen <= of_databases or self._doubled_quote.search(line):
                return False
        seen.discard("N")  # the reader asks for that where it is a whole field
        if escapes == "all":
            return not seen <= set(self._escaped)
        # Databases separate by tabs unless told otherwise, so between commas `C:\new` alone is no reason to ask.
        return bool(seen) if self._separator == "\t" else "\\" in seen

    def for_reader(self, line: str, escapes: Escapes, *, in_quotes: bool = False) -> str:
        """Return a line for `csv`, with the backslash as `escapechar`. `in_quotes`: it continues a field."""
        if escapes == "database":
            return line
        if escapes == "all":
            return _ESCAPE.sub(
                lambda found: found[0] if found[1] and found[1] in self._escaped else "\\" + found[0], line
            )
        if escapes == "enclosed":
            line = self._enclosed.sub(_with_doubled_quotes, '"' * in_quotes + line)[in_quotes:]
        return line.replace("\\", "\\\\")

    def detect(self, lines: Iterable[str], width: int) -> Escapes:
        """Return the reading by which most lines are records of `width` fields; of equal ones the most literal."""
        readings: tuple[Escapes, ...] = ("none", "enclosed", "all")
        records = Counter[Escapes]()
        telling = 0
        for line in filter(self._telling.search, lines):
            fitting = [escapes for escapes in readings if self._is_record(line, escapes, width)]
            records.update(fitting)
            telling += 0 < len(fitting) < len(readings)
            if telling == _TELLING_LINES:
                break
        return max(readings, key=records.__getitem__)

    def _is_record(self, line: str, escapes: Escapes, width: int) -> bool:
        # Only a program that escapes quotes leaves a field without any around it, and a backslash before each within.
        unenclosed = self._enclosed.sub("", line)
        if escapes == "all" and '"' in _ESCAPE.sub("", unenclosed):
            return False
        if escapes != "all" and 0 < unenclosed.count('"') == unenclosed.count('\\"'):
            return False
        reader = csv.reader(
            [self.for_reader(line, escapes)],
            delimiter=self._separator,
            escapechar="\\",
            skipinitialspace=self._spaced,
            strict=True,
        )
        try:
            return len(next(reader)) == width
        except csv.Error:
            return False


def _ends_in_escape(text: str) -> bool:
    return (len(text) - len(text.rstrip("\\"))) % 2 == 1


def _with_doubled_quotes(field: re.Match[str]) -> str:
    return _ESCAPE.sub(lambda found: _QUOTE_OR_BACKSLASH.get(found[1], found[0]), field[0])
