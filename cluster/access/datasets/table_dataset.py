"""A whole table as a `pyarrow.dataset`. Each scan reads the table anew (`whole_table.py`), as its filter selects.

pyarrow, DuckDB and Polars call `scanner` or `to_batches`, and get a stream. What Arrow does without them (`join`,
`sort_by`) sees a dataset of one file, which is written to a temporary file when it is opened. Cold data with large
values (`cold_scan.py`) is presented in the same way.
"""

from __future__ import annotations

import mmap
import tempfile
from collections.abc import Iterable, Iterator
from typing import Any, Protocol

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.fs as fs

from ...model.keys import MAX_OWNER_BYTES, MAX_TIMESTAMP, MIN_TIMESTAMP
from .arrow_threads import pulled_by_arrow
from .dataset import VirtualFiles
from .large_values import has_heads
from .whole_table import ALL_TIMES, Selection

MAX_FILTERED_OWNERS = 1_000  # the analysis of a filter takes quadratic time


class Scan(Protocol):
    """Reads rows with the heads of large values (`stored`), and then the values of those that are wanted (`joined`)."""

    name: str
    schema: pa.Schema

    def stored(self, selection: Selection) -> Iterator[pa.RecordBatch]: ...
    def joined(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]: ...


class TableDataset(ds.FileSystemDataset):  # type: ignore[misc]  # pyarrow is untyped
    """The items of a table that meet `condition`."""

    def __init__(self, scan: Scan, condition: ds.Expression | None = None) -> None:
        self._rows = rows = _Rows(scan, condition)
        files = VirtualFiles(scan.name, 1, lambda _: rows.as_file(), kept=0)
        filesystem, kind = fs.PyFileSystem(files), ds.IpcFileFormat()
        super().__init__([kind.make_fragment(files.path(0), filesystem)], scan.schema, kind, filesystem)

    def filter(self, expression: ds.Expression) -> TableDataset:
        return TableDataset(self._rows.scan, self._rows.meeting(expression))

    def scanner(self, columns: Any = None, filter: ds.Expression | None = None, **options: Any) -> ds.Scanner:
        rows, condition = self._rows, self._rows.meeting(filter)
        # Arrow reads this once. It repeats only a scan of files, which would have to be copied whole before the first
        # row, and DuckDB comes this way too.
        batches = pulled_by_arrow(rows.candidates(columns, condition))
        return ds.Scanner.from_batches(batches, schema=self.schema, columns=columns, filter=condition, **options)

    def count_rows(self, filter: ds.Expression | None = None, **options: Any) -> int:
        return int(self.scanner([], filter, **options).count_rows())

    def to_batches(
        self, columns: Any = None, filter: ds.Expression | None = None, **options: Any
    ) -> Iterator[pa.RecordBatch]:
        return self._rows.batches(columns, filter, **options)


class _Rows:
    """Reads for a dataset. Its file system refers to this: a cycle through Arrow would never be collected."""

    def __init__(self, scan: Scan, condition: ds.Expression | None) -> None:
        self.scan = scan
        self._condition = condition

    def meeting(self, other: ds.Expression | None) -> ds.Expression | None:
        return self._condition if other is None else other if self._condition is None else self._condition & other

    def candidates(self, columns: Any, condition: ds.Expression | None) -> Iterator[pa.RecordBatch]:
        selection = Selection() if condition is None else selection_of(condition, self.scan.schema)
        return candidates(self.scan, selection, columns, condition)

    def batches(self, columns: Any, filter: ds.Expression | None, **options: Any) -> Iterator[pa.RecordBatch]:
        # With a scanner for each batch: one for all would read up to 1 GiB ahead of a slow caller.
        condition = self.meeting(filter)
        for batch in self.candidates(columns, condition):
            yield from ds.dataset(batch).to_table(columns=columns, filter=condition, **options).to_batches()

    def as_file(self) -> pa.Buffer:
        with tempfile.TemporaryFile() as file:
            with pa.ipc.new_file(file, self.scan.schema) as writer:
                for batch in self.batches(None, None):
                    writer.write_batch(batch)
            file.flush()
            return pa.py_buffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))


def candidates(
    scan: Scan, selection: Selection, columns: Any, condition: ds.Expression | None
) -> Iterator[pa.RecordBatch]:
    """Yield rows to which the caller must apply `condition` and `columns`: a head stays where neither would show it."""
    filters_values = uses_column("value", scan.schema, [], condition)
    needs_values = filters_values or uses_column("value", scan.schema, columns, None)
    for batch in scan.stored(selection):
        if not (needs_values and has_heads(batch)):
            yield batch
        elif condition is None or filters_values:
            yield from scan.joined(batch)
        else:
            for wanted in ds.dataset(batch).to_table(filter=condition).to_batches():
                yield from scan.joined(wanted)


def uses_column(column: str, schema: pa.Schema, columns: Any, condition: ds.Expression | None) -> bool:
    """Return whether a scan depends on a column: then Arrow can't plan the same with another in its place."""
    without = schema.set(schema.get_field_index(column), pa.field("", pa.list_(pa.int8())))
    try:
        real, other = (ds.dataset(one.empty_table()).scanner(columns, condition) for one in (schema, without))
    except pa.ArrowException:
        return True
    return not real.projected_schema.equals(other.projected_schema)


def selection_of(condition: ds.Expression, schema: pa.Schema) -> Selection:
    """Return owners and spans of time outside of which no row meets a condition.

    Arrow has no way to take a condition apart, but it tells whether one can hold where another is guaranteed.
    """
    owner = pc.field("owner")
    kind, local = ds.IpcFileFormat(), fs.LocalFileSystem()

    def may_hold(guarantees: Iterable[ds.Expression]) -> bool:
        fragments = [kind.make_fragment("never opened", local, guarantee) for guarantee in guarantees]
        try:
            return bool(list(ds.FileSystemDataset(fragments, schema, kind, local).get_fragments(condition)))
        except pa.ArrowInvalid:  # an instant that the condition's unit can't express
            return True

    def bound(column: str, end: int, sign: int) -> int:
        """Return a time beyond which, towards `end`, no row meets the condition."""
        proven, unproven = end, ~end
        while abs(proven - unproven) > 1:
            middle = (proven + unproven) // 2
            instant = pa.scalar(middle + sign, pa.int64()).cast(schema.field(column).type)
            if may_hold([pc.field(column) >= instant if sign > 0 else pc.field(column) <= instant]):
                unproven = middle
            else:
                proven = middle
        return proven

    def span(column: str) -> tuple[int, int]:
        if not uses_column(column, schema, [], condition):
            return ALL_TIMES
        return bound(column, MIN_TIMESTAMP, -1), bound(column, MAX_TIMESTAMP, 1)

    names, owners = sorted(_names_in(condition)), None
    if 0 < len(names) <= MAX_FILTERED_OWNERS:
        marks = pa.array(names, pa.binary()).view(schema.field("owner").type)
        gaps = [(owner > marks[at]) & (owner < marks[at + 1]) for at in range(len(marks) - 1)]
        if not may_hold([owner < marks[0], *gaps, owner > marks[-1]]):
            owners = frozenset(name for name in names if 0 < len(name) <= MAX_OWNER_BYTES)
    written = span("written")
    return Selection(owners, *span("timestamp"), written=None if written == ALL_TIMES else written)


def _names_in(condition: ds.Expression) -> set[bytes]:
    """Return the strings in a condition. Its pickled form is a file with a column for each constant."""
    found: list[Any] = []
    try:
        for column in pa.ipc.open_file(condition.__reduce__()[1][0]).read_all().columns:
            if pa.types.is_struct(column.type) and column.type.get_field_index("value_set") >= 0:
                column = pc.list_flatten(pc.struct_field(column, "value_set"))
            if "string" in str(column.type) or "binary" in str(column.type):
                found += column.to_pylist()
    except (pa.ArrowException, TypeError, IndexError):  # then the whole table is read
        return set()
    return {one.encode() if isinstance(one, str) else one for one in found if isinstance(one, str | bytes)}
