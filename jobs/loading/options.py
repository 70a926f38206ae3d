"""Options of a load. What is None is detected from the files, and the report notes what was assumed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

MAX_RECORD_MB = 4
FIXED_OWNER = "--fixed-owner"  # the column that all rows get from that option

Repeats = Literal["keep", "merge"]
"""What becomes of rows of one file with the same owner, time and id: an item each, or one item."""

Relation = Literal["parts", "overlaps"]
"""What the files of one load are to each other: a row that two of them have is two events, or one."""

Escapes = Literal["none", "enclosed", "all", "database"]
"""What a backslash escapes in a CSV file (`csv_escapes.py`)."""


@dataclass(frozen=True)
class FileOptions:
    """How files are read.

    * `format`: one of `sources.Format`.
    * `encoding`: of text files, a name that Python's codecs know.
    * `separator`: one character between the fields of CSV files.
    * `records`: where the list of records lies in a JSON document, such as "messages" or "data.items".
    * `max_record_mb`: the longest record of CSV or JSON. It bounds the memory that an unclosed quote takes.
    * `columns`: the names of the fields of CSV files that have no header line.
    * `escapes`: what backslashes mean in CSV files.
    * `null`: the text that stands for null in CSV files, in a field without quotes.
    """

    format: str | None = None
    encoding: str | None = None
    separator: str | None = None
    records: str | None = None
    max_record_mb: int = MAX_RECORD_MB
    columns: tuple[str, ...] = ()
    escapes: Escapes | None = None
    null: str | None = None


@dataclass(frozen=True)
class TimeOptions:
    """How times are read.

    * `unit`: of numbers: s, ms, us, ns, or year, date (20240115) and datetime (20240115090000).
    * `format`: of text, in the notation of `strptime`.
    * `zone`: IANA name of the time zone of times without one. Without it they are refused, but dates mean UTC.
    """

    unit: str | None = None
    format: str | None = None
    zone: str | None = None
