"""Reads the engine's rows of buckets that move, in slices of about a millisecond: hot reads wait for each (*pure*).

The buckets that move lie scattered among those that stay, and most may be empty. So a slice is bounded by the rows that
it scans, not by those that it returns.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import chain, islice

import msgspec
import numpy as np

from ....model.keys import bucket_of, bucket_prefix, is_system
from ....model.messages import NO_BALLOT, EngineRows
from ....model.placement.bucket_set import BucketSet
from ..state.engine import Engine, Row
from ..state.row_kinds import ITEM, KEPT, META, POPPED, RECEIPT, Trait, having
from ..state.rows import VERSION_BYTES, TimelineMeta, prefix_end

META_ROWS_PER_SLICE = 250
WHOLE_PER_ANSWER = 40  # meta rows scanned for one answer of `whole_timelines`
ROWS_PER_ANSWER = 200  # of each kind
ROWS_OF_ONE = 512  # of a timeline that is copied as rows, in one step; as log entries it costs five times as much
_ROW_BYTES = 512  # a larger row counts as several, so that an answer fits in a frame
OTHER_ROWS = 16  # rows of other buckets that are passed before seeking instead; a seek costs as much
# Items first: there are usually more of them, so they decide where an answer ends.
_COPIED = sorted(having(Trait.COPIED), key=lambda kind: kind != ITEM)


def walk(engine: Engine, kind: bytes, buckets: Sequence[int], cursor: bytes) -> Iterator[tuple[bool, bytes, bytes]]:
    """Yield the rows of one kind in buckets (ascending) from a timeline on, and other rows passed on the way.

    The first element of each tuple says whether the row is in these buckets. Empty buckets cost nothing.
    """
    if not buckets:
        return
    low = kind + (cursor or bucket_prefix(buckets[0]))
    end = kind + prefix_end(bucket_prefix(buckets[-1]))
    while low < end:
        others = 0
        prefix = None
        for name, row in engine.scan(low, end):
            if name[1:5] != prefix:
                bucket = bucket_of(name[1:])
                following = buckets[bisect_left(buckets, bucket)]
                if following != bucket:
                    yield False, name, row
                    others += 1
                    if others < OTHER_ROWS:
                        continue
                    low = kind + bucket_prefix(following)
                    break
                prefix, others = name[1:5], 0
            yield True, name, row
        else:
            return


def meta_rows_from(
    engine: Engine, buckets: Sequence[int], cursor: bytes, most: int = META_ROWS_PER_SLICE
) -> tuple[dict[bytes, bytes], bytes]:
    """Return a slice of the meta rows in buckets by timeline, maybe none, and the next cursor: b"" at the end."""
    rows = list(islice(walk(engine, META, buckets, cursor), most + 1))
    following = b""
    if len(rows) > most:
        _, name, _ = rows.pop()
        following = name[1:]
    return {name[1:]: row for is_wanted, name, row in rows if is_wanted}, following


def all_meta_rows(
    engine: Engine, buckets: Sequence[int], most: int = META_ROWS_PER_SLICE
) -> Iterator[dict[bytes, bytes]]:
    """Yield all slices of `meta_rows_from`. No scan stays open between two."""
    cursor = b""
    while True:
        meta_rows, cursor = meta_rows_from(engine, buckets, cursor, most)
        yield meta_rows
        if not cursor:
            return


def whole_timelines(
    engine: Engine, buckets: Sequence[int], cursor: bytes, *, has_receipts: bool, has_kept: bool = False
) -> EngineRows:
    """Return all rows of some timelines, up to their meta rows. Large and system ones, and wiped ones, are left out."""
    meta_rows, following = meta_rows_from(engine, buckets, cursor, WHOLE_PER_ANSWER)
    metas = {key: TimelineMeta.decode(row) for key, row in meta_rows.items()}
    whole = {
        key: meta.chosen
        for key, meta in metas.items()
        if meta.chosen and not (meta.wiped or meta.deleted_spans or is_system(key))
    }
    found = {key: _Found() for key in whole}
    for kind in _COPIED:
        if (has_receipts or kind not in (RECEIPT, POPPED)) and (has_kept or kind != KEPT):
            following = _gather(engine, kind, whole, found, following)
    answer = EngineRows([], [], following)
    for key, its in found.items():
        if (not following or key < following) and its.size < ROWS_OF_ONE:
            answer.names += its.names
            answer.rows += its.rows
            answer.names.append(META + key)
            answer.rows.append(msgspec.structs.replace(metas[key], promised=NO_BALLOT, promised_entry=0).encode())
    return answer


class _Found(msgspec.Struct):
    """Rows of one timeline. `size`: as how many they count."""

    names: list[bytes] = []
    rows: list[bytes] = []
    size: int = 0


def _gather(engine: Engine, kind: bytes, whole: dict[bytes, int], found: dict[bytes, _Found], end: bytes) -> bytes:
    """Add the rows of one kind to `found`, up to the timeline `end`, b"" for all that are in `whole`.

    `whole`: the timelines, with the last version of each. Return the timeline before which the rows are complete: a
    step reads a limited number. Reading a timeline stops once it is known to be large.
    """
    keys = [key for key in whole if not end or key < end]
    rows: Iterator[Row] = iter(())
    ahead: Row = (b"", b"")  # the row at which the scan has stopped
    count = 0
    for key in keys:
        if count >= ROWS_PER_ANSWER:
            return key
        its, low = found[key], kind + key
        high, last = prefix_end(low), whole[key].to_bytes(VERSION_BYTES, "big")
        if ahead[0].startswith(low):  # the scan of the timeline before has reached this one
            scan: Iterator[Row] = chain((ahead,), rows)
        else:
            scan = rows = engine.scan(low, kind + prefix_end(keys[-1]))
        names, values, size = its.names, its.rows, its.size
        for name, row in scan:
            if name >= high or size >= ROWS_OF_ONE:
                ahead = name, row
                break
            if name[-VERSION_BYTES:] <= last:
                names.append(name)
                values.append(row)
                size += 1 + len(row) // _ROW_BYTES
        count += size - its.size
        its.size = size
    return end


def prefixes_of(buckets: BucketSet) -> bytes:
    """Return the prefixes of buckets (`bucket_prefix`), ascending, as one column."""
    return np.flatnonzero(buckets.mask).astype(">u4").tobytes()
