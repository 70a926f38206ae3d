"""Scenarios of datasets, for Arrow and for Ray Data. They need a direct connection."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

import pyarrow.compute as pc
import timetier
from timetier import OutcomeUnknown, Table

from ..settings import SINK_BEFORE
from .context import Context, expect
from .tables import drop, filled_table
from .timeline import TableTimeline

Row = tuple[str, int, bytes, bytes]  # owner, timestamp, id, value


def arrow_datasets(context: Context) -> None:
    """Scan a table while it sinks, and again after items that have sunk were replaced and deleted."""
    table, timelines = filled_table(context)
    _scan_until_sunk(context, table, timelines)
    timelines[0].delete_timeline()
    timelines[1].delete_range()
    expect(_cold_rows(context, table), _old(_wanted(timelines)), f"cold dataset of {table.name}")
    timelines[2].put_many()
    _check_filters(context, table, _wanted(timelines))
    expect(_all_rows(context, table), _wanted(timelines), f"dataset of {table.name}")
    drop(context, table)
    expect(_all_rows(context, table) + _cold_rows(context, table), [], f"datasets of {table.name} after its drop")


def ray_datasets(context: Context) -> None:
    """Copy a table by tasks of Ray Data, and read its cold tier by them."""
    from ray.exceptions import RayError

    table, timelines = filled_table(context)
    copy = context.store.table(context.name())
    try:
        table.ray_dataset(parallelism=1).write_datasink(context.calls.make("TableSink", timetier.TableSink, copy))
        expect(_all_rows(context, copy), _wanted(timelines), f"copy of {table.name} by Ray Data")
        _scan_until_sunk(context, table, timelines)
        cold = _rows(table.cold_ray_dataset(text=True, parallelism=1).take_all())
    except RayError as error:  # tasks die with their zone, and Ray wraps the errors of the store
        raise OutcomeUnknown(f"Ray Data has failed: {error}") from error
    expect(cold, _old(_wanted(timelines)), f"cold Ray dataset of {table.name}")
    drop(context, table)
    drop(context, copy)


def _scan_until_sunk(context: Context, table: Table, timelines: list[TableTimeline]) -> None:
    wanted, began = _wanted(timelines), time.monotonic()
    while True:
        expect(_all_rows(context, table), wanted, f"dataset of {table.name}")
        _check_filters(context, table, wanted)
        cold = _cold_rows(context, table)
        expect(cold, [row for row in _old(wanted) if row in cold], f"cold dataset of {table.name}")
        if cold == _old(wanted):
            return
        context.pause(min(10.0, max(1.0, (time.monotonic() - began) / 3)))  # scans and the sink share the nodes' time


def _check_filters(context: Context, table: Table, wanted: list[Row]) -> None:
    """Scans with a filter on times list no timelines."""
    expect(_all_rows(context, table, pc.field("timestamp") < SINK_BEFORE), _old(wanted), f"old rows of {table.name}")
    expect(_all_rows(context, table, pc.field("written") > 0), wanted, f"written rows of {table.name}")


def _all_rows(context: Context, table: Table, condition: Any = None) -> list[Row]:
    return context.retry(lambda: _rows(table.dataset(text=True).to_table(filter=condition).to_pylist()))


def _cold_rows(context: Context, table: Table) -> list[Row]:
    return context.retry(lambda: _rows(table.cold_dataset(text=True).to_table().to_pylist()))


def _rows(found: Iterable[dict[str, Any]]) -> list[Row]:
    return sorted((row["owner"], row["timestamp"], row["id"], row["value"]) for row in found)


def _wanted(timelines: list[TableTimeline]) -> list[Row]:
    return sorted((one.owner, *key, value) for one in timelines for key, value in one.items.items())


def _old(rows: list[Row]) -> list[Row]:
    return [row for row in rows if row[1] < SINK_BEFORE]
