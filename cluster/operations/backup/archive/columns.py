"""Converts between a replica's rows and the columns of a backup, a whole part at a time (*pure*)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from ....model.blocks.stored_rows import numbers_at, parents
from ....model.keys import ITEM_KEY_END, MIN_TIMESTAMP, buckets_of
from ....model.messages import DELETE, PUT
from ....model.timelines.id_kinds import ALIAS, LAST_STAMP, STAMPED

RequestIds = list[tuple[int, list[bytes]]]


def place_columns(timelines: Sequence[bytes]) -> list[Any]:
    """Return the buckets, tables and owners in the keys of timelines."""
    tables = pa.array([key[5 : 5 + key[4]] for key in timelines], pa.binary()).cast(pa.string())
    return [buckets_of(timelines), tables, [key[6 + key[4] :] for key in timelines]]


def row_keys_of(items: Any) -> list[bytes]:
    """Return `TimelineState.row_keys` of all items in a table."""
    timestamps = _bytes_of(items["timestamp"].to_numpy() ^ MIN_TIMESTAMP, ">i8")
    escaped_ids = pc.replace_substring(items["id"], b"\x00", b"\x00\xff")
    return _joined(timestamps, escaped_ids, ITEM_KEY_END, _bytes_of(items["version"], ">i8"))


def rows_of(items: Any) -> list[bytes]:
    """Return `TimelineState.rows` of all items in a table."""
    kinds = np.where(items["deleted"].to_numpy(), DELETE, PUT)
    return _joined(_bytes_of(items["written"], "<i8"), _bytes_of(kinds, "u1"), items["value"])


class KeptIds(NamedTuple):
    """The `request_ids` of timelines by their row, where they have any, and `TimelineState.forgotten` of each."""

    request_ids: dict[int, RequestIds]
    forgotten: list[int]


def kept_ids(timelines: Any, items: Any, since_us: int | None) -> KeptIds:
    """Return the request ids in a part. With `since_us`, timelines that were last written before then lose theirs.

    Their greatest stamp takes their place, as when a replica trims its log: so no retry is applied twice.
    """
    entry_counts = pc.list_value_length(timelines["request_ids"]).to_numpy()
    is_kept = entry_counts > 0
    # Only for a restore: others may give a state a later version, whose ids nobody knows.
    forgotten = np.full(len(timelines), LAST_STAMP) if since_us is None else timelines["forgotten"].to_numpy()
    if since_us is not None and is_kept.any():
        entries = pc.list_flatten(timelines["request_ids"])
        ids = pc.list_flatten(entries).combine_chunks()
        row_of_id = parents(entry_counts)[parents(pc.list_value_length(entries))]
        is_stamped = np.asarray(pc.starts_with(ids, STAMPED))
        stamps = np.zeros(len(timelines), np.int64)
        np.maximum.at(stamps, row_of_id[is_stamped], numbers_at(ids.filter(is_stamped), len(STAMPED), ">u4"))
        is_needed = stamps >= since_us // 1_000_000
        is_needed[parents(timelines["items"])[items["written"].to_numpy() >= since_us]] = True
        is_needed |= timelines["more"].to_numpy()  # a later part may have young items
        with_aliases = row_of_id[np.asarray(pc.starts_with(ids, ALIAS))]
        is_needed[with_aliases] |= np.asarray(timelines["receipts"].is_null())[with_aliases]  # they are made of these
        is_kept &= is_needed
        has_all_ids = entry_counts == timelines["version"].to_numpy()
        forgotten = np.where(has_all_ids & ~is_kept, stamps, forgotten)
    numbers = _lists_at(timelines["request_entries"], is_kept)
    lists = _lists_at(timelines["request_ids"], is_kept)
    return KeptIds({row: list(zip(numbers[row], lists[row], strict=True)) for row in lists}, forgotten.tolist())


def cells(column: Any) -> list[Any]:
    """Do the same as `to_pylist` for a flat column, in a fraction of the time."""
    found: list[Any] = np.asarray(column).tolist()
    return found


def filled_lists(column: Any) -> dict[int, Any]:
    """Return the lists in a column that are not empty, by row."""
    return _lists_at(column, pc.list_value_length(column).to_numpy() > 0)


def _lists_at(column: Any, is_wanted: npt.NDArray[np.bool_]) -> dict[int, Any]:
    rows = np.flatnonzero(is_wanted)
    return dict(zip(rows.tolist(), column.take(rows).to_pylist(), strict=True))


def _joined(*columns: Any) -> list[bytes]:
    return cells(pc.binary_join_element_wise(*columns, b""))


def _bytes_of(numbers: Any, dtype: str) -> Any:
    """Return a column with the bytes of each number."""
    data = np.asarray(numbers).astype(dtype)
    return pa.Array.from_buffers(pa.binary(data.itemsize), len(data), [None, pa.py_buffer(data)]).cast(pa.binary())
