"""A table as a `ray.data.Datasink`: each write task connects, once per process, and writes its blocks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from ...cluster.client.bulk_writes import BulkWrite
from ...cluster.client.sync_store import Table
from ...cluster.client.table import AsyncTable
from ...cluster.errors import ConfigError, InvalidRequest


def table_sink(table: Table | AsyncTable) -> Any:
    """See `timetier.TableSink`. Raises InvalidRequest, and ConfigError if Ray Data is not installed."""
    if not isinstance(table, Table | AsyncTable):
        raise InvalidRequest(f"table is a {type(table).__name__}: pass store.table(name)")
    try:
        from ray import cloudpickle
        from ray.data import Datasink
    except ImportError as error:
        raise ConfigError(f"TableSink needs Ray Data ({error}): pip install 'ray[data]'") from None
    cloudpickle.dumps(table)  # type: ignore[no-untyped-call]  # a table of a gateway refuses, better now than in a job

    class TableSink(Datasink[int]):
        """It keeps no state, and a row has its key before it is written: so a task can be repeated."""

        def get_name(self) -> str:
            return f"TimeTier {table.name}"

        def write(self, blocks: Iterable[Any], ctx: Any) -> int:
            if isinstance(table, Table):
                return BulkWrite(table.asynchronous, ordered=False).blocking(blocks, table.store.run)
            return BulkWrite(table, ordered=False).blocking(blocks, asyncio.run)  # unpickled, it serves any loop

    return TableSink()
