"""The sink's work for large values: it runs their collector, and sinks their parts. *Pure* (scripts)."""

from __future__ import annotations

import math

from ...access.consumers.waiting import waiting_heads
from ...access.large.collector import ABANDONED_S, Collector
from ...errors import TimeTierError
from ...infra.scripting.effects import Script
from ...model.blocks.erasure_rounds import POPPED_SHARE
from ...model.keys import is_parts_table, main_table, parts_table
from ...model.timelines.heads import Head
from .run import SinkRun, TableSink
from .storage_calls import tables_in_use

PURGE_WAIT_S = 30.0  # for an upload that pauses: its parts may be those of a value that has to be erased
_WAIT_SHARE = 1 / 20  # of `erase_within`


def collect_parts(run: SinkRun, erase_within_s: float, *, purge: bool) -> Script[list[TableSink]]:
    """Delete the parts that no item needs, and return the parts tables that this run sinks.

    Like erasure, which relies on it, the collection covers all tables. A failure goes to the report.
    """
    began_us, tables = run.time_us(), set[bytes]()
    within_s = erase_within_s or math.inf
    max_wait_s = min(PURGE_WAIT_S if purge else ABANDONED_S, within_s * _WAIT_SHARE)
    popped_s = 0.0 if purge else min(run.settings.keys_for_s, within_s * POPPED_SHARE)

    def waiting(timeline: bytes, from_us: int) -> Script[dict[Head, int]]:
        if purge and not run.spared_changes_s():
            return {}
        purged_us = (run.settings.purges_changes_us or 0) if purge else 0
        return (yield from waiting_heads(run.view, timeline, max(from_us, purged_us)))

    collector = Collector(run.view, run.settings.write_timeout_s, max_wait_s, popped_s, waiting)
    try:
        # A replica that is behind may not know of a table's first large value. Other runs leave that to the next one.
        names = yield from _tables(run, of_majority=purge)
        tables.update(map(main_table, filter(is_parts_table, names)))
        first_error: TimeTierError | None = None
        for table in sorted(tables):
            try:
                yield from collector.collect(table, only=run.reachable())
            except TimeTierError as error:
                first_error = first_error or error
        if purge:
            yield from collector.await_unfinished()
        if (left := first_error or collector.damage) is not None:
            raise left
    except TimeTierError as error:
        run.uncollected = f"parts of deleted large values may be left: {error.message}"
        run.report.add_error(run.uncollected)
    run.report.deleted_parts = collector.deleted_parts
    if tables:
        run.collected_before(min(began_us, collector.complete_before_us))
    tasks = [task for task in run.tables if task.table in tables]
    return [TableSink(parts_table(task.table), task.policy.for_parts(), task.cut_offs) for task in tasks]


def _tables(run: SinkRun, *, of_majority: bool) -> Script[list[bytes]]:
    """Return the tables in the run's groups. While buckets move, any group may get some of its buckets."""
    topology = run.view.routing.topology
    is_moving = topology.rebalancing is not None and not topology.rebalancing.done
    groups = set(range(topology.storage_groups)) - run.absent.keys() if is_moving else run.storage_groups
    return tables_in_use(run.view, run.settings, of_majority=of_majority, groups=groups)
