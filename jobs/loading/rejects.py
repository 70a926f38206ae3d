"""Rows of a file that could not be loaded: counted by reason, and written to a file as JSON lines to be corrected."""

from __future__ import annotations

import contextlib
import math
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from ...cluster.base.support.durable_file import private_opener
from ...cluster.errors import InvalidRequest
from .json_values import as_written_or_text
from .options import FIXED_OWNER

MAX_ROW_CHARS = 4 << 20  # maximum length of a row in the file of rejects
MAX_REASONS = 100  # maximum number of reasons that are counted separately
MAX_EXAMPLE_CHARS = 200  # maximum length of an example's record and details
OTHER_REASONS = "other reasons"


class Rejects:
    """Counts rejected rows and, given a path, writes one line for each: `{"row": .., "reason": .., "record": ..}`.

    `row` is the line number for CSV and JSON lines, and the row number, from 1, for Parquet and Arrow. `file` is added
    to each line: `{"file": ..}` while one of several files is read. `count`: number of rejected rows. `reasons`: the
    same by reason. `examples`: the first row of each reason, shortened. Use it as a context manager.
    """

    def __init__(self, path: Path | None = None) -> None:
        self.count = 0
        self.reasons: dict[str, int] = {}
        self.examples: list[dict[str, Any]] = []
        self.file: dict[str, str] = {}
        self.path = path
        self._file: BinaryIO | None = None
        if path is not None:
            try:
                self._file = open(path, "wb", opener=private_opener)  # noqa: SIM115 - `__exit__` closes it
            except OSError as error:
                raise InvalidRequest(
                    f"--rejects {str(path)!r} can't be written ({error.strerror}): pass a file in an existing folder"
                ) from None

    def __enter__(self) -> Rejects:
        return self

    def __exit__(self, *_: object) -> None:
        if self._file is not None:
            self._file.close()

    def add(self, row: int, reason: str, record: Any, detail: str = "") -> None:
        """Reject one row. `reason`: one of few texts, by which rows are counted; `detail`: specific to this row."""
        self.count += 1
        key = reason if reason in self.reasons or len(self.reasons) < MAX_REASONS else OTHER_REASONS
        if key not in self.reasons or self._file is not None:
            if isinstance(record, dict):
                record = {name: cell for name, cell in record.items() if name != FIXED_OWNER}
            with contextlib.suppress(RecursionError):  # then it is shown as text
                record = _with_named_infinities(record)
        if key not in self.reasons:
            shown = {"detail": _short(detail), "record": _short(_text(record))}
            self.examples.append({"reason": key, **self.file, "row": row, **shown})
        self.reasons[key] = self.reasons.get(key, 0) + 1
        self.write({**self.file, "row": row}, f"{reason}: {detail}" if detail else reason, record)

    def write(self, place: dict[str, Any], reason: str, record: Any) -> None:
        """Only write a row's line: those that are expired or overwritten have counts of their own."""
        if self._file is not None:
            self._file.write(_line({**place, "reason": reason, "record": record}))


def _with_named_infinities(cell: Any) -> Any:
    """Return a record with its infinities as text: as numbers they would be written as null, which hides the fault."""
    if isinstance(cell, dict):
        return {name: _with_named_infinities(inner) for name, inner in cell.items()}
    if isinstance(cell, list | tuple):
        return [_with_named_infinities(inner) for inner in cell]
    if isinstance(cell, float) and math.isinf(cell):
        return "Infinity" if cell > 0 else "-Infinity"
    return cell


def _text(record: Any) -> str:
    """Return a record as one line of text: lines of a file as they are, other records as JSON."""
    if isinstance(record, str):
        return record.encode(errors="backslashreplace").decode()
    try:
        return msgspec.json.encode(record, enc_hook=as_written_or_text).decode()
    except (ValueError, TypeError, OverflowError, RecursionError):  # such as text that is not Unicode
        return ascii(record)


def _short(text: str) -> str:
    return text if len(text) <= MAX_EXAMPLE_CHARS else text[: MAX_EXAMPLE_CHARS - 3] + "..."


def _line(entry: dict[str, Any]) -> bytes:
    try:
        line = msgspec.json.encode(entry, enc_hook=as_written_or_text)
    except (ValueError, TypeError, OverflowError, RecursionError):  # such as text that is not Unicode
        line = msgspec.json.encode({**entry, "record": ascii(entry["record"])})
    if len(line) > MAX_ROW_CHARS:
        cut = ascii(entry["record"])[: MAX_ROW_CHARS // 4]
        line = msgspec.json.encode({**entry, "record": f"{cut}... (cut)"})
    return line + b"\n"
