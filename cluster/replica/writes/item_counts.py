"""Counts the newest items of a timeline, in every tier, while it is written (*pure*).

A count is made of strong reads, each of which covers a *part* of the span at some version. The log shows whether a
later entry has touched a part. When a pass from the newest item down has ended, and no part is touched, the result
holds at the last chosen entry. Otherwise the next pass reads only what is missing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator
from dataclasses import dataclass, field
from typing import NamedTuple

from ...messages import ERASE, WIPE
from ...timelines.deleted_spans import DeletedSpan, span_of
from ..state.engine import Engine
from ..state.rows import Record, decode_record, log_key
from ..state.timeline import KeepLast, Timeline


class PartRead(NamedTuple):
    """Request for the newest `limit` items with low <= key < high (b"" = no bound): their number, or their keys."""

    low: bytes
    high: bytes
    limit: int
    with_keys: bool


@dataclass(slots=True)
class CountedPart:
    """At `version` there are `items` items with low <= key < high. `keys`: theirs, newest first, if requested."""

    low: bytes
    high: bytes
    version: int
    items: int
    keys: list[bytes] = field(default_factory=list)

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


def records_after(engine: Engine, timeline: Timeline, version: int) -> list[Record] | None:
    """Return the chosen entries after a version; None if the log no longer has the keys of all of them."""
    if version + 1 < timeline.log_low:
        return None
    rows = engine.get_many([log_key(timeline.key, entry) for entry in range(version + 1, timeline.chosen + 1)])
    records = [decode_record(row) for row in rows if row is not None]
    return records if len(records) == len(rows) and all(record.keys for record in records) else None


class ItemCounter:
    """Finds where the newest items of a span end. `reserve`: how many of them may be items that are yet to be written.

    `version`: the greatest one that a read has seen. `part_items`: limit of items per read. `read`, `lost`: the
    items that were read since the last pass began, and that entries have made useless. An empty part counts as one.
    """

    def __init__(self, keep: KeepLast, reserve: int, part_items: int) -> None:
        self.keep = keep
        self.reserve = reserve
        self.version = self.read = self.lost = 0
        self._part_items = part_items
        self._parts: dict[bytes, CountedPart] = {}  # by upper end
        self._used: list[CountedPart] = []  # by the last pass, newest first

    def next_pass(self) -> Generator[PartRead, CountedPart, None]:
        """Yield the reads of a pass; each is answered with its part."""
        low, high, used = self.keep.low, self.keep.high, list[CountedPart]()
        known, ends = self._parts, sorted([end for end in self._parts if end])
        self.read = self.lost = 0
        is_whole = False
        for left, with_keys in ((self.keep.items - self.reserve, False), (self.reserve + 1, True)):
            while left > 0 and not is_whole:
                part = None if with_keys else known.get(high)
                if part is None or part.keys or part.items > left:
                    below = 0 if with_keys else bisect_left(ends, high) if high else len(ends)
                    stop = ends[below - 1] if below else low  # where a part of the last pass begins
                    part = yield PartRead(stop, high, min(left, self._part_items), with_keys)
                    self.version = max(self.version, part.version)
                    self.read += part.items or 1
                    known[high] = part
                used.append(part)
                left, high, is_whole = left - part.items, part.low, part.low <= low
        self._parts, self._used = {part.high: part for part in used}, used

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
