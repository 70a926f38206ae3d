"""Backslashes in CSV, which are text by the standard, but which some programs write in front of quotes. *Pure*.

- `enclosed`, as Spark and MySQL write: within a field in quotes, a backslash escapes a quote or a backslash.
- `all`, as cqlsh and Python's `csv` with an `escapechar` write: in any field, and also a separator or a line's end.

In front of anything else a backslash stays, as in `C:\\dir`.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterable
from typing import get_args

from .options import Escapes

_TELLING_LINES = 1_000  # that decide
_IN_QUOTES = r'(?:[^"\\]++|\\.|"")*+'
_ESCAPE = re.compile(r"\\(.?)", re.DOTALL)
_QUOTE_OR_BACKSLASH = {'"': '""', "\\": "\\"}


class Backslashes:
    """Reads the lines of a file with this separator. `spaced`: blanks follow it."""

    def __init__(self, separator: str, *, spaced: bool) -> None:
        self._separator = separator
        self._spaced = spaced
        start = rf"(?:^|(?<={re.escape(separator)})){' *' if spaced else ''}"
        self._enclosed = re.compile(rf'{start}"{_IN_QUOTES}"?', re.DOTALL)
        self._escaped = f'"\\\r\n{separator}'
        self._telling = re.compile(rf'\\["\r\n{re.escape(separator)}]')

    def for_reader(self, line: str, escapes: Escapes, *, in_quotes: bool = False) -> str:
        """Return a line for `csv`, with the backslash as `escapechar`. `in_quotes`: it continues a field."""
        if escapes == "all":
            return _ESCAPE.sub(
                lambda found: found[0] if found[1] and found[1] in self._escaped else "\\" + found[0], line
            )
        if escapes == "enclosed":
            line = self._enclosed.sub(_with_doubled_quotes, '"' * in_quotes + line)[in_quotes:]
        return line.replace("\\", "\\\\")

    def detect(self, lines: Iterable[str], width: int) -> Escapes:
        """Return the reading by which most lines are records of `width` fields; of equal ones the most literal."""
        readings: tuple[Escapes, ...] = get_args(Escapes)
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


def _with_doubled_quotes(field: re.Match[str]) -> str:
    return _ESCAPE.sub(lambda found: _QUOTE_OR_BACKSLASH.get(found[1], found[0]), field[0])
