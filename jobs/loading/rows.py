"""Convert rows of a file to items: owner, timestamp, id and value.

- **owner**: text, bytes or an integer (its decimal digits), at most 255 bytes (`item_fields.py`).
- **time**: a number, an Arrow timestamp or date, or unambiguous text (`times.py`); or a date and a time of day.
- **id**: the given columns, joined with the byte 0x1F (unit separator); a missing value is empty.
- **value**: all other columns as one compact JSON object in UTF-8, in the order of the schema (JSON lines: of the
  line). Timestamps become text, bytes base64 (`item_fields.py`). Or one column, as it is: then owner, id and value come
  from a column `NAME_base64` in the rows that have one, as `timetier export` writes them.

Owner, time and id may name a field of a nested column by dots (`actor.login`); an exact column name wins. The nested
column stays in the value as a whole.

Whole chunks are converted with pyarrow; invalid rows are then examined one by one to find the reason.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ...cluster.base.support.arrow_cells import cell_of, cells_of, field_names, field_of
from ...cluster.errors import InvalidRequest
from .column_names import dotted_names, meant, pick
from .item_fields import (
    BASE64_SUFFIX,
    InvalidRow,
    cell_value_of,
    cell_values_of,
    from_base64,
    id_of,
    ids_of,
    owner_of,
    owners_of,
    value_of,
    values_of,
)
from .options import FIXED_OWNER, TimeOptions
from .rejects import Rejects
from .sources import ColumnChunk, RecordChunk, Source
from .times import TimeReader


@dataclass(frozen=True)
class Columns:
    """Names of the columns that form an item. `id`: may be empty, for empty ids. `value`: None for all others.

    `clock`: has the time of day, if `time` has only the date.
    """

    owner: str
    time: str
    id: tuple[str, ...] = ()
    value: str | None = None
    clock: str | None = None

    @property
    def time_name(self) -> str:
        """What messages call the column, or the two columns, of the time."""
        return self.time if self.clock is None else f"{self.time},{self.clock}"

    @property
    def used(self) -> list[str]:
        """All names in order, without duplicates."""
        return list(dict.fromkeys(name for _, name in self.by_option))

    @property
    def by_option(self) -> list[tuple[str, str]]:
        """Each name with the option that gives it: owner, time, those of the id, and the value."""
        value = [] if self.value is None else [("value", self.value)]
        clock = [] if self.clock is None else [("time", self.clock)]
        return [("owner", self.owner), ("time", self.time), *clock, *(("id", name) for name in self.id), *value]


@dataclass(frozen=True)
class ItemBatch:
    """Valid items. `rows`: int64[n], the row number (for text files: the line number) of each item in the file.

    `cut_ns`: int64[n], what the table's unit has cut off each time; None if that is nothing.
    """

    owners: list[bytes]
    timestamps: list[int]
    ids: list[bytes]
    values: list[bytes]
    rows: npt.NDArray[np.int64]
    cut_ns: npt.NDArray[np.int64] | None = None

    def __len__(self) -> int:
        return len(self.owners)


def read_rows(
    source: Source, columns: Columns, per_second: int, rejects: Rejects, times: TimeReader | None = None
) -> Iterator[ItemBatch]:
    """Yield the items of a file, chunk by chunk; invalid rows go to `rejects`.

    `per_second`: the table's timestamp units per second. `times`: how times are read; pass the same object for all
    files of a load, and for both of its passes. Raises InvalidRequest for a column that is missing or has an
    unsupported type, and for times that are ambiguous without an option.
    """
    times = times or TimeReader(TimeOptions(), per_second)
    times.begin_file(is_utc=columns.time_name in source.in_utc)
    if source.names is not None:
        for option, name in columns.by_option:
            if name not in source.names and name.split(".")[0] not in source.names:
                raise _no_column(option, name, source.names)
    column_check = _ColumnCheck(columns, times)
    for chunk in source.chunks:
        if isinstance(chunk, ColumnChunk) and _has_base64(chunk.batch, columns):
            batch = _from_records(_as_records(chunk), columns, times, rejects)
        elif isinstance(chunk, ColumnChunk):
            batch = _from_columns(chunk, columns, times, rejects)
        else:
            column_check.add(chunk.records)
            batch = _from_records(chunk, columns, times, rejects)
        if len(batch):
            yield batch
    column_check.check()


def meant_names(wanted: Sequence[str], names: Sequence[str], first: ColumnChunk | RecordChunk | None) -> dict[str, str]:
    """Return the column for each wanted name that a file has only in another spelling. `first`: its first chunk."""
    known = set(names)
    if isinstance(first, ColumnChunk):
        known.update(field_names(first.batch.schema))
    elif first is not None and not all(_is_in(first.records, name) for name in wanted):
        known.update(name for record in first.records for name in dotted_names(record))
    return {name: found for name in wanted if (found := meant(name, known)) != name}


def without_names(
    chunks: Iterator[ColumnChunk | RecordChunk], meant: dict[str, str]
) -> Iterator[ColumnChunk | RecordChunk]:
    """Yield the chunks. Raises InvalidRequest if a name for which `meant` has another turns up after all."""
    for chunk in chunks:
        for name, taken in meant.items():
            if isinstance(chunk, RecordChunk) and _is_in(chunk.records, name):
                raise InvalidRequest(f"the first rows have {taken!r}, later ones {name!r}: give the field one name")
        yield chunk


def time_cells(chunk: ColumnChunk | RecordChunk, columns: Columns, times: TimeReader) -> list[Any]:
    """Return the time of each row as it is written, in one cell."""
    cells = _cells_in(chunk, columns.time)
    return cells if columns.clock is None else times.join(cells, _cells_in(chunk, columns.clock))


def _cells_in(chunk: ColumnChunk | RecordChunk, name: str) -> list[Any]:
    """Return the cells of a column, bytes as text; none if it is missing."""
    if isinstance(chunk, RecordChunk):
        return [pick(record, name) for record in chunk.records]
    array = field_of(chunk.batch, name)
    cells = [] if array is None else cells_of(array)
    return [cell.decode(errors="replace") if isinstance(cell, bytes) else cell for cell in cells]


def _no_column(option: str, name: str, names: Iterable[str]) -> InvalidRequest:
    known = ", ".join(one for one in names if one != FIXED_OWNER)
    return InvalidRequest(f"--{option} {name!r} is not a column of the file: it has {known}", missing_column=name)


class _ColumnCheck:
    """Checks the names of columns in a file in which each row has its own names.

    Owner and time must be in the first chunk, as all of its rows would be rejected otherwise. The other columns may
    come later. Names in `times.known` have been looked for already.
    """

    def __init__(self, columns: Columns, times: TimeReader) -> None:
        self._columns = columns
        self._known = times.known
        self._names: dict[str, None] = {}

    def add(self, records: Sequence[dict[str, Any]]) -> None:
        """Record the names in a chunk."""
        missing = [name for _, name in self._columns.by_option[2:] if name not in self._known]
        if self._names and not missing:
            return
        first = not self._names
        for record in records:
            self._names.update(dict.fromkeys(record))
        self._known.update(name for name in missing if _is_in(records, name))
        for option, name in self._columns.by_option[:2] if first else []:
            if name not in self._known and not _is_in(records, name):
                raise _no_column(option, name, self._names)

    def check(self) -> None:
        """Raise InvalidRequest if a column of the id, or that of the value, occurred in no chunk."""
        for option, name in self._columns.by_option[2:] if self._names else ():
            if name not in self._known:
                raise _no_column(option, name, self._names)


def _is_in(records: Sequence[dict[str, Any]], name: str) -> bool:
    return any(pick(record, name, _NOTHING) is not _NOTHING for record in records)


_NOTHING = object()


def _pick_exact(record: dict[str, Any], name: str) -> Any:
    """Return a field as `pick` does, or the bytes of `NAME_base64` if the record has some. Raises InvalidRow."""
    encoded = record.get(name + BASE64_SUFFIX)
    return from_base64(encoded, name + BASE64_SUFFIX) if encoded else pick(record, name)


def _has_base64(batch: pa.RecordBatch, columns: Columns) -> bool:
    return columns.value is not None and any(name + BASE64_SUFFIX in batch.schema.names for name in columns.used)


def _as_records(chunk: ColumnChunk) -> RecordChunk:
    names, rows = chunk.batch.schema.names, zip(*map(cells_of, chunk.batch.columns), strict=True)
    return RecordChunk([dict(zip(names, row, strict=True)) for row in rows], chunk.rows.tolist())


def _value(record: dict[str, Any], columns: Columns, used: frozenset[str]) -> bytes:
    if columns.value is not None:
        return cell_value_of(_pick_exact(record, columns.value), columns.value)
    return value_of({name: cell for name, cell in record.items() if name not in used})


def _from_records(chunk: RecordChunk, columns: Columns, times: TimeReader, rejects: Rejects) -> ItemBatch:
    timestamps, problems = times.of_cells(time_cells(chunk, columns, times), columns.time_name)
    owners, ids, values, kept = [], [], [], []
    used = frozenset(columns.used)
    field = pick if columns.value is None else _pick_exact
    for at, record in enumerate(chunk.records):
        try:
            owner = owner_of(field(record, columns.owner))
            if at in problems:
                raise InvalidRow(*problems[at])
            item_id = id_of([field(record, name) for name in columns.id])
            value = _value(record, columns, used)
        except InvalidRow as invalid:
            rejects.add(chunk.rows[at], invalid.args[0], record, *invalid.args[1:])
            continue
        owners.append(owner)
        ids.append(item_id)
        values.append(value)
        kept.append(at)
    rows = np.array(chunk.rows, dtype=np.int64)
    return ItemBatch(owners, timestamps[kept].tolist(), ids, values, rows[kept], _cut_ns(times, kept))


def _from_columns(chunk: ColumnChunk, columns: Columns, times: TimeReader, rejects: Rejects) -> ItemBatch:
    batch = chunk.batch
    fields = {name: _field(batch, option, name) for option, name in columns.by_option}
    owners, suspect = owners_of(fields[columns.owner], columns.owner)
    if columns.clock is None:
        timestamps, problems = times.of_array(fields[columns.time], columns.time)
    else:
        timestamps, problems = times.of_cells(time_cells(chunk, columns, times), columns.time_name)
    suspect[list(problems)] = True
    ids, bad_ids = ids_of([fields[name] for name in columns.id], columns.id, batch.num_rows)
    if columns.value is None:
        values, bad_values = values_of(batch, [name for name in batch.schema.names if name not in fields])
    else:
        values, bad_values = cell_values_of(fields[columns.value], columns.value)
    suspect |= bad_ids | bad_values
    if not suspect.any():
        return ItemBatch(owners, timestamps.tolist(), ids, values, chunk.rows, _cut_ns(times, slice(None)))
    for at in np.flatnonzero(suspect).tolist():
        record = {name: cell_of(batch.column(name), at) for name in batch.schema.names}
        reason, *detail = _reason(record, columns, problems.get(at))
        rejects.add(int(chunk.rows[at]), reason, record, *detail)
    keep = np.flatnonzero(~suspect).tolist()
    return ItemBatch(
        [owners[at] for at in keep],
        timestamps[keep].tolist(),
        [ids[at] for at in keep],
        [values[at] for at in keep],
        chunk.rows[keep],
        _cut_ns(times, keep),
    )


def _cut_ns(times: TimeReader, kept: list[int] | slice) -> npt.NDArray[np.int64] | None:
    cut_ns = times.cut_ns[kept]
    return cut_ns if cut_ns.any() else None


def _field(batch: pa.RecordBatch, option: str, name: str) -> pa.Array:
    array = field_of(batch, name)
    if array is None:
        raise _no_column(option, name, field_names(batch.schema))
    return array


def _reason(record: dict[str, Any], columns: Columns, time_problem: tuple[str, ...] | None) -> tuple[str, ...]:
    """Return why a row can't be loaded, and its details, by the rules for single rows."""
    try:
        owner_of(pick(record, columns.owner))
        if time_problem is not None:
            return time_problem
        id_of([pick(record, name) for name in columns.id])
        _value(record, columns, frozenset(columns.used))
    except InvalidRow as invalid:
        return invalid.args
    return ("can't be converted",)
