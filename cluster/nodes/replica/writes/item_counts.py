"""Counts the newest items of a timeline, in every tier, while it is written (*pure*).

A count is made of strong reads, each of which covers a *part* of the span at some version. The log shows whether a
later entry has touched a part. When a pass from the newest item down has ended, and no part is touched, the result
holds at the last chosen entry. Otherwise the next pass reads only what is missing.

The count begins below the items that appends pass over (`items_ahead.py`). Where that is, the replica finds in its own
rows. So the future is a part too, without items: an entry that touches it may have moved that place.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator
from dataclasses import dataclass, field
from typing import NamedTuple

from ....model.keys import MAX_TIMESTAMP, split_item_key, timestamp_floor
from ....model.messages import ERASE, WIPE
from ....model.timelines.deleted_spans import DeletedSpan, span_of
from ..state.engine import Engine
from ..state.later_records import records_after
from ..state.rows import Record
from ..state.timeline import KeepLast, Timeline
from .items_ahead import Future, is_dated_ahead

_FUTURE_END = timestamp_floor(MAX_TIMESTAMP + 1) + b"\xff"  # above every bound, so it names no other part
_SUNK_ITEMS = 500  # that one read of the future returns


class PartRead(NamedTuple):
    """Request for the newest `limit` items with low <= key < high (b"" = no bound): their number, or their keys."""

    low: bytes
    high: bytes
    limit: int
    with_keys: bool


@dataclass(slots=True)
class CountedPart:
    """At `version` there are `items` items with low <= key < high.

    `keys`: theirs, newest first, if requested. `writes`: the version of each of those, and when it was written.
    """

    low: bytes
    high: bytes
    version: int
    items: int
    keys: list[bytes] = field(default_factory=list)
    writes: list[tuple[int, int]] = field(default_factory=list)

    @classmethod
    def of_item(cls, key: bytes) -> CountedPart:
        """Return the part that can hold only this item."""
        return cls(key, key + b"\x00", 0, 0)

    def is_touched_by(self, record: Record) -> bool:
        """Return whether an entry may have added or deleted an item here."""
        if WIPE in record.kinds:
            return True
        own = DeletedSpan(self.low, self.high, 0)
        return any(
            own.meets(*span_of(key)) if kind == ERASE else own.covers(key)
            for kind, key in zip(record.kinds, record.keys, strict=True)
        )


class ItemCounter:
    """Finds where the newest items of a span end. `reserve`: how many of them may be items that are yet to be written.

    `version`: the greatest one that a read has seen. `part_items`: limit of items per read. `read`, `lost`: the
    items that were read since the last pass began, and that entries have made useless. An empty part counts as one.
    `future`: what the last pass has left out; None if nothing of the span can be passed over.
    """

    def __init__(self, keep: KeepLast, reserve: int, part_items: int) -> None:
        self.keep = keep
        self.reserve = reserve
        self.version = self.read = self.lost = 0
        self.future: Future | None = None
        self._part_items = part_items
        self._parts: dict[bytes, CountedPart] = {}  # by upper end
        self._used: list[CountedPart] = []  # by the last pass, newest first

    def next_pass(self, future: Future | None) -> Generator[PartRead, CountedPart, None]:
        """Yield the reads of a pass; each is answered with its part."""
        low, high, used = self.keep.low, self.keep.high, list[CountedPart]()
        known, ends = self._parts, sorted([end for end in self._parts if end and end != _FUTURE_END])
        self.read = self.lost = 0
        if future is not None:
            known[_FUTURE_END] = CountedPart(timestamp_floor(future.now + 1), _FUTURE_END, future.version, 0)
            used.append(known[_FUTURE_END])
            if future.has_sunk:
                future = yield from self._with_sunk(future)
            if future.first is not None and future.edge <= MAX_TIMESTAMP:
                high = min(high or _FUTURE_END, timestamp_floor(future.edge))
        self.future = future
        if is_whole := high != self.keep.high and high <= low:
            yield from self._read(PartRead(low, self.keep.high, 1, False))  # shows whether this replica is behind
        for left, with_keys in ((self.keep.items - self.reserve, False), (self.reserve + 1, True)):
            while left > 0 and not is_whole:
                part = None if with_keys else known.get(high)
                if part is None or part.keys or part.items > left:
                    below = 0 if with_keys else bisect_left(ends, high) if high else len(ends)
                    stop = ends[below - 1] if below else low  # where a part of the last pass begins
                    part = yield from self._read(PartRead(stop, high, min(left, self._part_items), with_keys))
                    known[high] = part
                used.append(part)
                left, high, is_whole = left - part.items, part.low, part.low <= low
        self._parts, self._used = {part.high: part for part in used}, used

    def _read(self, read: PartRead) -> Generator[PartRead, CountedPart, CountedPart]:
        part = yield read
        self.version = max(self.version, part.version)
        self.read += part.items or 1
        return part

    def _with_sunk(self, future: Future) -> Generator[PartRead, CountedPart, Future]:
        """Judge the items in blocks too. They lie in the future only after a wrong clock, or `sink --before`."""
        low, high = timestamp_floor(future.edge), b""
        while not high or high > low:
            part = yield from self._read(PartRead(low, high, min(_SUNK_ITEMS, self._part_items), True))
            for key, (version, written_us) in zip(part.keys, part.writes, strict=True):
                timestamp = split_item_key(key)[0]
                if not is_dated_ahead(key, version, written_us, future.per_second):
                    return future._replace(edge=timestamp + 1)
                if future.first is None or timestamp < future.first:
                    future = future._replace(first=timestamp)
            high = part.low
        return future

    def follow(self, engine: Engine, timeline: Timeline) -> None:
        """Drop the parts that chosen entries have touched; the others hold at the last one."""
        behind = [part for part in self._parts.values() if part.version < timeline.chosen]
        if not behind:
            return
        since = max(min([part.version for part in behind]), timeline.log_low - 1)
        records = records_after(engine, timeline, since)
        for part in behind:
            if records is None or part.version < since or any(map(part.is_touched_by, records[part.version - since :])):
                del self._parts[part.high]
                self.lost += part.items or 1
            else:
                part.version = timeline.chosen

    @property
    def is_current(self) -> bool:
        """Whether the result of the last pass still holds."""
        return all(self._parts.get(part.high) is part for part in self._used)

    def beyond(self, added: list[bytes]) -> tuple[bytes, list[bytes], int]:
        """Return what falls outside the newest items once `added` are written (at most `reserve`, unless that is all).

        That is the key of the newest old item to go (b"" for none), the added keys that go, and how many items stay.
        """
        counted = sum([part.items - len(part.keys) for part in self._used])
        old = [key for part in self._used for key in part.keys]
        ranked = sorted(old + added, reverse=True)
        room = self.keep.items - counted
        going = set(ranked[room:])
        newest = next((key for key in old if key in going), b"")
        return newest, [key for key in added if key in going], counted + min(room, len(ranked))
