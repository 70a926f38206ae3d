"""Cold datasets of a table, for `AsyncTable.cold_dataset` and similar methods."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

import pyarrow.dataset as ds

from ..scripting.drive import drive
from .access import TableAccess
from .block_source import BlockSource
from .dataset import DatasetColumns, open_dataset
from .live_blocks import Fragment, live_blocks
from .overlays import OverlaySettings

RunOnLoop = Callable[[Coroutine[Any, Any, Any]], Any]
"""Runs a coroutine on the event loop of a store, and waits for its result. Called from other threads."""


class LiveData(NamedTuple):
    """The contents of a table's dataset: plain data that can be sent to any reader."""

    table: str
    fragments: list[Fragment]
    shape: DatasetColumns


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
    fragments = await drive(live_blocks(table.view, table.name.encode(), settings), table.carrier)
    return LiveData(table.name, fragments, shape)


def source_of(table: TableAccess, run: RunOnLoop) -> BlockSource:
    """Create a reader of a table's live blocks, for any thread except that of its event loop."""
    return BlockSource(table.view, table.carrier, run, table.name.encode())


async def dataset_of(
    table: TableAccess, *, text: bool, times: bool, run: RunOnLoop, settings: OverlaySettings | None = None
) -> ds.Dataset:
    """Create a dataset of the live rows of a table. Raises InvalidRequest, Unavailable."""
    data = await live_data_of(table, text=text, times=times, settings=settings)
    return open_dataset(data.table, data.fragments, data.shape, source_of(table, run).read)
