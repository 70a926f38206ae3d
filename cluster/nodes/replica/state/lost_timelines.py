"""The record of the timelines that damaged blocks have taken from a replica (*pure*).

The fact `N lost` is a `Lost`. It is on disk before the block is removed (`upkeep/gaps.py`), and a timeline leaves it
only when it is whole again (`paxos/relearning.py`). A boot abstains for all that the record had when it began.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from ....base.support.key_ranges import KeyRange, union, within, without
from ....model.messages import Lost
from .engine import NAME, Engine
from .row_kinds import FACT, end_of
from .rows import prefix_end

LOST_KEY = FACT + b"lost"
_BUCKET_BYTES = 4


def decode_lost(row: bytes | None) -> Lost:
    return Lost() if row is None else msgspec.msgpack.decode(row, type=Lost)


def read_lost(engine: Engine) -> Lost:
    return decode_lost(engine.get(LOST_KEY))


def save_lost(engine: Engine, lost: Lost) -> None:
    if lost:
        engine.put(LOST_KEY, msgspec.msgpack.encode(lost))
    else:
        engine.delete(LOST_KEY)


def also_lost(
    lost: Lost, *, items: Sequence[KeyRange] = (), votes: Sequence[KeyRange] = (), names: Sequence[KeyRange] = ()
) -> Lost:
    """Return a record with further losses."""
    all_names = union([*lost.names, *names])
    all_votes = union([*lost.votes, *votes, *all_names])
    return Lost(union([*lost.items, *items, *all_votes]), all_votes, all_names)


def no_longer_lost(lost: Lost, whole: Sequence[KeyRange]) -> Lost:
    return Lost(without(lost.items, whole), without(lost.votes, whole), without(lost.names, whole))


def lost_within(lost: Lost, low: bytes, high: bytes) -> Lost:
    return Lost(within(lost.items, low, high), within(lost.votes, low, high), within(lost.names, low, high))


def with_their_buckets(ranges: Iterable[KeyRange], buckets: int) -> list[KeyRange]:
    """Add the buckets whose system timelines are in a set: each read there depends on the links."""
    found = []
    for low, high in ranges:
        last = buckets_in((low, high), buckets)[-1:]
        if last and low <= (prefix := last[0].to_bytes(_BUCKET_BYTES)) + b"\0\0" < high:
            high = max(high, prefix_end(prefix))  # the system timeline is the first of its bucket
        found.append((low, high))
    return union(found)


def table_of_all(keys: KeyRange) -> bytes:
    """Return the table that all timelines of a range belong to; b"" if there is no such table."""
    low, high = keys
    place = low[: _BUCKET_BYTES + 1 + int.from_bytes(low[_BUCKET_BYTES:][:1])]
    return place[_BUCKET_BYTES + 1 :] if place < low and high.startswith(place) else b""


def buckets_in(keys: KeyRange, buckets: int) -> range:
    """Return the buckets that a range of timeline keys reaches into."""
    first, last = (int.from_bytes(key[:_BUCKET_BYTES].ljust(_BUCKET_BYTES, b"\0")) for key in keys)
    _, end = keys
    return range(min(first, buckets), min(last + (len(end) > _BUCKET_BYTES), buckets))


def timeline_in(key: bytes) -> bytes:
    """Return the timeline that a key begins with; the key itself, if it is too short for that."""
    end = _BUCKET_BYTES
    for _ in ("table", "owner"):
        end += 1 + int.from_bytes(key[end : end + 1])
    return key[:end]


def timelines_with_rows(engine: Engine, kind: bytes, low: bytes, high: bytes) -> Iterator[bytes]:
    """Yield the timelines with low <= key < high that have rows of a kind."""
    at = kind + low
    while row := next(engine.scan_once(at, end_of(kind)), None):
        key = timeline_in(row[NAME][1:])
        if key >= high:
            return
        if key >= low:
            yield key
        at = prefix_end(kind + key)
