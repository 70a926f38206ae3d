"""Long parts of a timeline as *runs*: consecutive visible items, still in the form in which they were read (*pure*).

A count needs only their lengths, and an aggregate their columns. Neither pays for the packed items of a page.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from itertools import accumulate

import numpy as np
from msgspec import Struct

from ....model.blocks.block import BlockRun
from ....model.keys import MIN_ITEM_KEY_BYTES, item_ids, item_keys_timestamps
from ....model.messages import SpanColumns
from ....model.timelines.packed_items import pack_items
from .page import CachedPage, TimelineRows

MAX_PAGED_ITEMS = 1_024  # a shorter part is read as a page, which the cache can keep

Run = TimelineRows | BlockRun
"""Rows are newest first."""


class ColumnPart(Struct):
    """The newest items of a span at `version`, as `runs`, newest first. `end`: see `SpanPart`."""

    version: int
    horizon: int
    runs: list[Run]
    end: bytes
    nbytes: int = 0  # about the size of its columns

    def __post_init__(self) -> None:
        sizes = [run.value_bytes if isinstance(run, BlockRun) else sum(map(len, run.values)) for run in self.runs]
        self.nbytes = sum(sizes) + 16 * len(self)

    def __len__(self) -> int:
        return sum(map(len, self.runs))

    def columns(self, *, only_times: bool) -> list[SpanColumns]:
        """Return the items, oldest first."""
        return [
            run.columns(only_times=only_times) if isinstance(run, BlockRun) else _columns_of(run, only_times)
            for run in reversed(self.runs)
        ]


def newest_runs(runs: list[Run], limit: int) -> tuple[list[Run], bytes]:
    """Cut runs, newest first, to `limit` items. Also return the oldest key that is left, b"" if nothing was cut."""
    kept: list[Run] = []
    for run in runs:
        if limit:
            kept.append(run if len(run) <= limit else _newest(run, limit))
        if len(run) > limit:
            return kept, kept[-1].oldest_key if isinstance(kept[-1], BlockRun) else kept[-1].keys[-1]
        limit -= len(run)
    return kept, b""


def page_of_runs(runs: list[Run], *, version: int, low: bytes, high: bytes, horizon: int) -> CachedPage:
    """Return the page of runs, newest first, that are all of [low, high)."""
    keys: list[bytes] = []
    items: list[bytes] = []
    for run in reversed(runs):
        if isinstance(run, BlockRun):
            its_keys, its_items = run.keys_and_items()
        else:
            its_keys, its_items = run.keys[::-1], pack_items(run.keys, run.values, run.versions, run.written)[::-1]
        keys += its_keys
        items += its_items
    starts = array("q", accumulate(map(len, items), initial=0))
    return CachedPage(version, low, high, horizon, keys, b"".join(items), starts).expire(horizon)


def _newest(run: Run, count: int) -> Run:
    if isinstance(run, BlockRun):
        return run.newest(count)
    part = slice(count)
    return TimelineRows(run.keys[part], run.kinds[part], run.values[part], run.versions[part], run.written[part])


def _columns_of(rows: TimelineRows, only_times: bool) -> SpanColumns:
    timestamps = item_keys_timestamps(rows.keys)[::-1].tobytes()
    if only_times:
        return SpanColumns(timestamps)
    has_ids = len(b"".join(rows.keys)) > MIN_ITEM_KEY_BYTES * len(rows)
    ids = _joined(item_ids(rows.keys[::-1])) if has_ids else (b"", b"")
    return SpanColumns(timestamps, *ids, *_joined(rows.values[::-1]))


def _joined(column: Sequence[bytes]) -> tuple[bytes, bytes]:
    offsets = np.zeros(len(column) + 1, np.int32)
    np.cumsum(np.fromiter(map(len, column), np.int32, len(column)), out=offsets[1:])
    return offsets.tobytes(), b"".join(column)
