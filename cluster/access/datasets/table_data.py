"""Cold datasets of a table, for `AsyncTable.cold_dataset` and similar methods."""

from __future__ import annotations

from typing import NamedTuple

import pyarrow.dataset as ds

from ...former_paths import pickled_by_former_path
from ...infra.scripting.drive import drive
from ...model.keys import parts_table
from ..catalog.timeline_listing import has_timelines
from .access import RunOnLoop, TableAccess
from .cold_scan import ColdScan
from .dataset import DatasetColumns, open_dataset
from .live_blocks import Fragment, live_blocks
from .overlays import OverlaySettings
from .table_dataset import TableDataset
from .whole_table import TableScan


@pickled_by_former_path
class LiveData(NamedTuple):
    """The contents of a table's dataset: plain data that can be sent to any reader."""

    table: str
    fragments: list[Fragment]
    shape: DatasetColumns


@pickled_by_former_path
class WholeTable(NamedTuple):
    """What a reader in another process needs to know to read all of a table."""

    table: str
    buckets: int
    shape: DatasetColumns


async def live_data_of(
    table: TableAccess, *, text: bool, times: bool, settings: OverlaySettings | None = None
) -> LiveData:
    """Find the live blocks of a table at an instant after the call. Raises InvalidRequest, Unavailable."""
    shape = DatasetColumns(table.policy, text=text, times=times)
    fragments = await drive(live_blocks(table.view, table.name.encode(), settings), table.transport)
    return LiveData(table.name, fragments, shape)


async def dataset_of(
    table: TableAccess, *, text: bool, times: bool, run: RunOnLoop, settings: OverlaySettings | None = None
) -> ds.Dataset:
    """Create a dataset of the live rows of a table. Raises InvalidRequest, Unavailable."""
    data = await live_data_of(table, text=text, times=times, settings=settings)
    scan = TableScan(table, run, data.shape)
    parts = parts_table(table.name.encode())
    if bool(data.fragments) and await drive(has_timelines(table.view, parts), table.transport):
        return TableDataset(ColdScan(scan, data.fragments))
    return open_dataset(data.table, data.fragments, data.shape, scan.source.read)
