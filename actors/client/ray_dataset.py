"""A table or its cold data as a `ray.data.Dataset`: each read task gets buckets or blocks, and reads them itself.

A task may run anywhere in the Ray cluster. It connects to the TimeTier cluster, once per process, and reads blocks
directly from their object store, or from disk if its machine has a copy, else from the cold nodes.

Ray may repeat a task, and expects the same rows. Cold blocks never change; for tables see `repeatable_reads.py`.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.dataset as ds

from ...cluster.access.catalog.table_listing import table_size
from ...cluster.access.datasets.cold_scan import ColdScan, selected_blocks
from ...cluster.access.datasets.dataset import DatasetColumns
from ...cluster.access.datasets.live_blocks import Fragment
from ...cluster.access.datasets.repeatable_reads import RepeatableRead
from ...cluster.access.datasets.table_data import LiveData, WholeTable
from ...cluster.access.datasets.table_dataset import candidates, selection_of, uses_column
from ...cluster.access.datasets.whole_table import Selection, TableScan
from ...cluster.api.client.sync_store import Store
from ...cluster.api.client.table import access_to
from ...cluster.errors import ConfigError, InvalidRequest, Unavailable
from ...cluster.infra.scripting.effects import Script
from ...cluster.infra.scripting.view import View
from .journal_actor import JournalActor

StoreFactory = Callable[[], Store]
"""Returns a store that uses the connection of the current process. It is pickled and sent to the tasks."""

Projection = dict[str, str] | None
"""The columns that Ray asks for, each with the name that it is to have; None for all."""

ReadCold = Callable[[LiveData, StoreFactory, Projection], Iterator[pa.Table]]

_DECODED = 4  # approximate ratio of decoded to encoded size, from which Ray plans its memory
_ROW_BYTES = 40  # of the numbers and offsets of a row in Arrow


def size_for_planning(view: View, data: LiveData | WholeTable, parallelism: int) -> Script[int | None]:
    """Return about how many bytes a whole table has, if Ray is to choose the number of tasks, and it can be told.

    Without that it starts 200 of them, and each costs as much as reading some MB.
    """
    if isinstance(data, WholeTable) and parallelism == -1:
        with suppress(Unavailable):  # only an execution needs all groups
            size = yield from table_size(view, data.table)
            return sum(size.nbytes) + _ROW_BYTES * sum(size.items)
    return None


def ray_dataset(data: LiveData | WholeTable, place: StoreFactory, parallelism: int, size: int | None) -> Any:
    """Return a dataset of live rows, read by `parallelism` tasks (-1: Ray chooses the number).

    `place`: of the cluster that has the blocks. `size`: see `size_for_planning`. Raises InvalidRequest, and ConfigError
    if Ray Data is not installed.
    """
    if isinstance(parallelism, bool) or not isinstance(parallelism, int) or not (parallelism > 0 or parallelism == -1):
        raise InvalidRequest(f"parallelism={parallelism!r}: pass the number of read tasks, or -1")
    try:
        import ray.data
    except ImportError as error:
        raise ConfigError(f"a Ray dataset needs Ray Data ({error}): pip install 'ray[data]'") from None
    tasks = max(parallelism, 0) or None
    if isinstance(data, LiveData):
        return ray.data.read_datasource(_datasource(data, place), override_num_blocks=tasks)
    return ray.data.read_datasource(_table_source(data, place, size), override_num_blocks=tasks)


class _ProjectingSource:
    """The methods by which Ray Data leaves filters and the choice of columns to a source; Ray 2.55 also their names."""

    projection: Projection = None

    def supports_predicate_pushdown(self) -> bool:
        return True

    def supports_projection_pushdown(self) -> bool:
        return True

    def get_projection_map(self) -> Projection:
        return self.projection

    def get_column_renames(self) -> Projection:
        return {column: name for column, name in (self.projection or {}).items() if column != name} or None

    def apply_projection(self, projection_map: Projection) -> Any:
        narrowed = copy.copy(self)
        if self.projection is None:
            narrowed.projection = projection_map
        elif projection_map is not None:
            narrowed.projection = {
                column: projection_map[name] for column, name in self.projection.items() if name in projection_map
            }
        return narrowed


def _table_source(data: WholeTable, place: StoreFactory, size: int | None) -> Any:
    from ray.data import Datasource, ReadTask
    from ray.data.block import BlockMetadata

    class TableData(_ProjectingSource, Datasource):
        """The items of a table. Each task reads a range of buckets."""

        def get_name(self) -> str:
            return f"TimeTier {data.table}"

        def estimate_inmemory_data_size(self) -> int | None:
            return size

        def get_read_tasks(self, parallelism: int, *_: Any, **options: Any) -> list[Any]:
            # Ray also asks for tasks that it only counts. It passes a context for those that it runs.
            journal = None if options.get("data_context") is None else JournalActor()
            count = max(1, min(parallelism, data.buckets))
            parts = [range(at * data.buckets // count, (at + 1) * data.buckets // count) for at in range(count)]
            unknown = BlockMetadata(num_rows=None, size_bytes=None, exec_stats=None, input_files=None)
            read = partial(_read_buckets, data, place, self.get_current_predicate(), self.projection, journal)
            schema = _projected(data.shape.schema.empty_table(), self.projection).schema
            return [ReadTask(_bound(read, part), unknown, schema=schema) for part in parts]

    return TableData()  # type: ignore[no-untyped-call]


def _read_buckets(
    data: WholeTable,
    place: StoreFactory,
    predicate: Any,
    projection: Projection,
    journal: JournalActor | None,
    buckets: range,
) -> Iterator[pa.Table]:
    """Yield the rows of one task. `predicate`: the expression of Ray Data that they must meet, or None."""
    from ray.data.block import BlockAccessor

    if journal is None:
        raise ConfigError("this version of Ray Data runs read tasks in a way that is not supported: use dataset()")
    schema = data.shape.schema
    empty = _projected(schema.empty_table(), projection)
    yield empty  # Ray learns the columns from blocks
    store = place()
    scan = TableScan(access_to(store.table(data.table).asynchronous), store.run, data.shape)
    condition, others = _split_predicate(predicate)
    selection = Selection() if condition is None else selection_of(condition, schema)
    columns = None if projection is None or others else list(projection)

    def read(part: range) -> Iterator[pa.RecordBatch]:
        for batch in candidates(scan, selection._replace(buckets=part), columns, condition):
            rows = pa.Table.from_batches([batch])
            if condition is not None:
                rows = ds.dataset(rows).to_table(filter=condition)
            for other in others:
                rows = BlockAccessor.for_block(rows).filter(other)  # type: ignore[attr-defined]
            yield from _projected(rows, projection).to_batches()

    for batch in RepeatableRead(data.table, empty.schema, read, journal).batches(buckets):
        yield pa.Table.from_batches([batch])


def _bound(read: Callable[..., Iterator[pa.Table]], *arguments: Any) -> Callable[[], Iterator[pa.Table]]:
    """Like `partial`, but with a `__name__`: Ray needs one for a task of over 1 MiB."""
    return lambda: read(*arguments)


def _projected(rows: pa.Table, projection: Projection) -> pa.Table:
    if projection is None:
        return rows
    names = projection or {"timestamp": "timestamp"}  # `count` asks for none, but a block without columns has no rows
    return rows.select(list(names)).rename_columns(list(names.values()))


def _split_predicate(predicate: Any) -> tuple[ds.Expression | None, list[Any]]:
    """Return the part of a conjunction that Arrow can express, and its other terms, which Ray has to evaluate.

    Ray 2.55 leaves every filter to the source, also one that calls a function of the user.
    """
    from ray.data.expressions import BinaryExpr, Operation

    condition, others = None, []
    terms = [] if predicate is None else [predicate]
    while terms:
        term = terms.pop()
        if isinstance(term, BinaryExpr) and term.op is Operation.AND:
            terms += [term.right, term.left]
            continue
        try:
            converted = term.to_pyarrow()
        except (TypeError, ValueError, NotImplementedError):
            others.append(term)
        else:
            condition = converted if condition is None else condition & converted
    return condition, others


def _datasource(data: LiveData, place: StoreFactory) -> Any:
    from ray.data import Datasource, ReadTask
    from ray.data.block import BlockMetadata

    class ColdData(_ProjectingSource, Datasource):
        """The live rows of a table."""

        def get_name(self) -> str:
            return f"TimeTier {data.table}"

        def estimate_inmemory_data_size(self) -> int:
            return _DECODED * sum(fragment.nbytes for fragment in data.fragments)

        def get_read_tasks(self, parallelism: int, *_: Any, **__: Any) -> list[Any]:
            tasks, projection, predicate = [], self.projection, self.get_current_predicate()
            fragments, read = _filtered(data, predicate, projection)
            schema = _projected(data.shape.schema.empty_table(), projection).schema
            for part in np.array_split(np.arange(len(fragments)), max(1, min(parallelism, len(fragments)))):
                mine = data._replace(fragments=[fragments[at] for at in part])
                size = _DECODED * sum(fragment.nbytes for fragment in mine.fragments)
                is_counted = predicate is None and all(fragment.is_whole for fragment in mine.fragments)
                rows = sum(fragment.rows for fragment in mine.fragments) if is_counted else None
                metadata = BlockMetadata(num_rows=rows, size_bytes=size, exec_stats=None, input_files=None)
                tasks.append(ReadTask(_bound(read, mine, place, projection), metadata, schema=schema))
            return tasks

    return ColdData()  # type: ignore[no-untyped-call]


def _filtered(data: LiveData, predicate: Any, projection: Projection) -> tuple[list[Fragment], ReadCold]:
    """Return the blocks that may have rows which meet a predicate of Ray Data, and the function that reads those rows.

    A task may run another release. So it is sent a local function, whose code goes with it.
    """
    if predicate is None:
        return data.fragments, _read
    schema, (condition, others) = data.shape.schema, _split_predicate(predicate)
    selection = Selection() if condition is None else selection_of(condition, schema)
    needs_values = projection is None or others or uses_column("value", schema, list(projection), condition)
    columns = None if needs_values else {name: name for name in schema.names if name != "value"}

    def read(mine: LiveData, place: StoreFactory, projection: Projection) -> Iterator[pa.Table]:
        from ray.data.block import BlockAccessor

        for rows in _read(mine, place, columns):
            yield _projected(BlockAccessor.for_block(rows).filter(predicate), projection)  # type: ignore[attr-defined]

    return list(selected_blocks(data.fragments, selection)), read


def _read(data: LiveData, place: StoreFactory, projection: Projection) -> Iterator[pa.Table]:
    """Yield the rows of one task, one fragment or a few large values at a time."""
    yield _projected(data.shape.schema.empty_table(), projection)
    if data.fragments:
        scan = ColdScan(_scan(place, data.table, data.shape), data.fragments)
        for batch in candidates(scan, Selection(), None if projection is None else list(projection), None):
            yield _projected(pa.Table.from_batches([batch]), projection)


@lru_cache(maxsize=8)
def _scan(place: StoreFactory, table: str, shape: DatasetColumns) -> TableScan:
    """Return a reader over the connection of this process. It remembers where files are, and how to reach them."""
    store = place()
    return TableScan(access_to(store.table(table).asynchronous), store.run, shape)
