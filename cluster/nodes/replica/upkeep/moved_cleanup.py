"""Deletes the rows of buckets that have moved to other groups, after a rebalancing (*pure*).

A later rebalancing may bring the buckets back. So nothing of them may stay, on disk or in memory: a meta row would keep
the replica from copying its timeline, and a record in memory would be mistaken for one on disk.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

import numpy as np

from ....model.keys import bucket_of
from ....model.placement.bucket_set import BucketSet
from ..state.core import Core
from ..state.row_kinds import (
    EXPIRY,
    FACT,
    HELD,
    ITEM,
    KEPT,
    LOG,
    META,
    RECEIPT,
    SINK_BOUNDS,
    SUMMARY,
    TASK,
    Trait,
    having,
)
from ..state.rows import VERSION_BYTES, prefix_end
from .bucket_rows import prefixes_of, walk

REMAINS_KEY = FACT + b"remains"
ROWS_PER_SLICE = 200  # about a millisecond of work, which hot reads wait for
RANGE_ROWS = 32  # a bucket with so many items, or log records, loses them as one range: neither has copies in memory
_PREFIX_BYTES = 5  # kind and bucket
# Meta rows come last: they show that there is more to delete.
KINDS = sorted(having(Trait.OF_BUCKET), key=lambda kind: kind == META)


class MovedCleanup:
    """The buckets whose rows one replica has yet to delete; false if there are none."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._buckets: list[int] = np.frombuffer(core.engine.get(REMAINS_KEY) or b"", dtype=">u4").tolist()
        self._deleted_to = (0, b"")  # which kind of rows, and up to where

    def __bool__(self) -> bool:
        return bool(self._buckets)

    def has_any_of(self, buckets: Iterable[int]) -> bool:
        """Return whether rows of some of these buckets are being deleted."""
        return bool(self._buckets) and not set(self._buckets).isdisjoint(buckets)

    def update(self, more: Set[int]) -> None:
        """Add buckets to those left from an earlier rebalancing, and remove any that the replica serves again."""
        core = self._core
        buckets = (BucketSet.of(self._buckets, core.buckets) | more) - core.owned
        self._buckets, self._deleted_to = list(buckets), (0, b"")
        core.engine.put(REMAINS_KEY, prefixes_of(buckets))

    def delete(self) -> bool:
        """Delete a slice. True if there is more.

        A slice is bounded by the rows scanned, not by those deleted: millions may stay, and only a few go.
        """
        if not self._buckets:
            return False
        core = self._core
        kind, cursor = self._deleted_to
        # Resume at the cursor: a scan from the start would pass more and more of RocksDB's tombstones.
        names, following = self._next_rows(KINDS[kind], cursor)
        for name in names:
            core.engine.delete(name)
        self._forget(KINDS[kind], names)
        core.counters.add("remains_deleted", len(names))
        if following:
            self._deleted_to = kind, following
        elif kind + 1 < len(KINDS):
            self._deleted_to = kind + 1, b""
        else:
            self._buckets, self._deleted_to = [], (0, b"")
            core.engine.delete(REMAINS_KEY)
        return bool(self._buckets)

    def _next_rows(self, kind: bytes, cursor: bytes) -> tuple[list[bytes], bytes]:
        """Return a slice of rows to delete, and the next cursor: b"" at the end. A large bucket is deleted here."""
        engine = self._core.engine
        names: list[bytes] = []
        prefix, first = b"", 0  # of the present bucket, and where it begins in `names`
        for seen, (is_wanted, name, _) in enumerate(walk(engine, kind, self._buckets, cursor), 1):
            if is_wanted:
                if name[:_PREFIX_BYTES] != prefix:
                    prefix, first = name[:_PREFIX_BYTES], len(names)
                names.append(name)
                if len(names) - first == RANGE_ROWS and kind in (LOG, ITEM) and engine.try_delete_prefix(prefix):
                    self._core.counters.add("remains_deleted")
                    return names[:first], prefix_end(prefix)[1:]
            if seen == ROWS_PER_SLICE:
                return names, name[1:]
        return names, b""

    def _forget(self, kind: bytes, names: list[bytes]) -> None:
        """Drop the copies in memory of deleted rows."""
        core = self._core
        for name in names:
            if kind == SINK_BOUNDS:
                core.sink_bounds.bounds.pop(name[1:], None)
            elif kind == TASK:
                core.summaries.forget_task(bucket_of(name[1:]))
            elif kind == SUMMARY:
                core.summaries.forget(bucket_of(name[1:]))
            elif kind == HELD:
                core.wipes.forget(name[1:])
            elif kind in (RECEIPT, KEPT):  # which are copied together
                core.receipts.forget(name[1:-VERSION_BYTES])
            elif kind == EXPIRY:
                core.expiry.put_off(name[1:])
