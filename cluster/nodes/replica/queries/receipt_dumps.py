"""Reads the receipts of a timeline for a backup (*pure*); see `dumps.py` and `state/saved_receipts.py`."""

from __future__ import annotations

from typing import NamedTuple

from ....model.timelines.id_kinds import any_keyed
from ..state.core import Core
from ..state.receipts import DELETED_ONE, decode_receipt, encode_receipt, popped_key
from ..state.rows import VERSION_BYTES
from ..state.saved_receipts import SavedReceipt, encode_saved
from ..state.timeline import Timeline
from .slices import Slices
from .visible_rows import VisibleRows


class DumpedReceipts(NamedTuple):
    """`saved`: as `TimelineState.receipts`. `rest`: the version at which further ones begin, 0 at the end."""

    saved: bytes | None
    rest: int = 0


def read_receipts(
    core: Core, rows: VisibleRows, timeline: Timeline, versions: range, limit_bytes: int
) -> Slices[DumpedReceipts]:
    """Return the first receipts of some versions, the last of which may be the open entry."""
    key, last = timeline.key, versions.stop - 1
    record = timeline.record if last > timeline.chosen else None
    of_open: list[SavedReceipt] = []
    if record is not None and any_keyed(record.request_ids):  # it gets its receipt only when it is applied
        of_open.append((last, encode_receipt(core.receipts.receipt_of(record)), b""))
    elif not core.receipts.may_have_any:
        return DumpedReceipts(b"")
    wiped = (timeline if record is None else timeline.with_open_entry()).wiped
    left = range(versions.start, min(last, timeline.chosen) + 1)
    found: list[SavedReceipt] = []
    size = 0
    while True:
        stored, has_more = rows.receipts(key, left)
        some = [(int.from_bytes(name[-VERSION_BYTES:]), row, b"") for name, row in stored]
        some += [] if has_more else of_open
        has_popped = bool(some) and rows.has_popped(key)
        for version, row, _ in some:
            if size >= limit_bytes:
                return DumpedReceipts(encode_saved(found), version)
            # An erasure may not have removed the item yet, and the backup would keep it.
            popped = _popped(core, key, version, row) if has_popped and version > wiped else b""
            found.append((version, row, popped))
            size += len(row) + len(popped)
        if not has_more:
            return DumpedReceipts(encode_saved(found))
        left = range(version + 1, left.stop)
        yield


def _popped(core: Core, key: bytes, version: int, row: bytes) -> bytes:
    receipt = decode_receipt(row)
    return (receipt.effect == DELETED_ONE and core.engine.get(popped_key(key, receipt.request_ids[0], version))) or b""
