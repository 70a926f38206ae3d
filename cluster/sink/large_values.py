"""The sink's work for large values: it runs their collector, and sinks their parts. *Pure* (scripts)."""

from __future__ import annotations

from ..client.large.collector import ABANDONED_S, Collector
from ..errors import TimeTierError
from ..keys import is_parts_table, main_table, parts_table
from ..scripting.effects import Script
from .run import SinkRun, TableSink
from .storage_calls import tables_in_use

PURGE_PATIENCE_S = 30.0  # for an upload that pauses: its parts may be those of a value that has to be erased
_PATIENCE_SHARE = 1 / 20  # of `erase_within`


def collect_parts(run: SinkRun, erase_within_s: float, *, purge: bool) -> Script[list[TableSink]]:
    """Delete the parts that no item needs, and return the parts tables that this run sinks.

    Like erasure, which relies on it, the collection covers all tables. A failure goes to the report.
    """
    began_us, tables = run.time_us(), set[bytes]()
    patience_s = min(PURGE_PATIENCE_S if purge else ABANDONED_S, erase_within_s * _PATIENCE_SHARE or ABANDONED_S)
    collector = Collector(run.view, run.settings.write_timeout_s, patience_s)
    try:
        # A replica that is behind may not know of a table's first large value. Other runs leave that to the next one.
        for _ in range(run.view.routing.topology.storage_replicas // 2 + 1 if purge else 1):
            names = yield from tables_in_use(run.view, run.settings)
            tables.update(map(main_table, filter(is_parts_table, names)))
        for table in sorted(tables):
            yield from collector.collect(table)
        if purge:
            yield from collector.await_unfinished()
        if collector.damage is not None:
            raise collector.damage
    except TimeTierError as error:
        run.uncollected = f"parts of deleted large values may be left: {error.message}"
        run.report.add_error(run.uncollected)
    run.report.deleted_parts = collector.deleted_parts
    if tables:
        run.collected_before(min(began_us, collector.complete_before_us))
    return [_for_parts(task) for task in run.tables if task.table in tables]


def _for_parts(task: TableSink) -> TableSink:
    return TableSink(parts_table(task.table), task.policy.for_parts(), task.cut_offs)
