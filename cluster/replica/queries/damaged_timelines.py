"""What is left of the timelines of a damaged replica, for a backup from survivors (*pure*)."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from ...keys import bucket_of, system_timeline
from ..state.core import Core
from ..state.engine import RowsUnreadable
from ..state.readable_rows import readable_rows
from ..state.row_kinds import ITEM, META, end_of
from ..state.rows import TimelineMeta, meta_key, prefix_end, rows_prefix, version_of
from ..state.timeline import Timeline


class DamagedTimelines:
    """The reads of one answer. `unreadable`: the timelines of which rows were left out; a set in order."""

    def __init__(self, core: Core) -> None:
        self.unreadable: dict[bytes, None] = {}
        self._core = core
        self._rebuilt: dict[bytes, Timeline] = {}

    def names(self, cursor: bytes, most: int) -> list[bytes]:
        """Return the first timelines from `cursor` on. Where meta rows can't be read, the items tell their names."""
        gaps: list[tuple[bytes, bytes]] = []
        rows = readable_rows(self._core.engine, META + cursor, end_of(META), lambda *gap: gaps.append(gap))
        names = {name[1:] for name, _ in islice(rows, most)}
        for low, high in gaps:
            names.update(self._with_items(low, high))
            # Timelines of the gap that have no items leave no name. Its bucket stands for them.
            self.unreadable[system_timeline(min(bucket_of(low[1:5].ljust(4, b"\0")), self._core.buckets - 1))] = None
        return sorted(name for name in names if name >= cursor)[:most]

    def _with_items(self, low: bytes, high: bytes) -> Iterator[bytes]:
        """Yield the timelines that have readable items, and whose meta rows lie from `low` up to `high`."""
        at = ITEM + low[1:]
        while row := next(readable_rows(self._core.engine, at, end_of(ITEM), lambda _low, _high: None), None):
            owner_at = 6 + row[0][5]  # kind, bucket, and table and owner each after its length
            key = row[0][1 : owner_at + 1 + row[0][owner_at]]
            if meta_key(key) >= high:
                return
            yield key
            at = prefix_end(rows_prefix(key))

    def rows(self, key: bytes, cursor: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the readable rows of a timeline's items, from `cursor` on."""
        prefix = rows_prefix(key)
        return readable_rows(self._core.engine, prefix + cursor, prefix_end(prefix), lambda *_: self.note(key))

    def timeline(self, key: bytes) -> Timeline:
        """Return a timeline, also one in quarantine. Without its meta row, it has the version of its newest row."""
        if key not in self._rebuilt:
            try:
                return self._core.even_in_quarantine(key)
            except RowsUnreadable:
                self.note(key)
            version = max((version_of(name) for name, _ in self.rows(key)), default=0)
            self._rebuilt[key] = Timeline(key, TimelineMeta(chosen=version, log_low=version + 1))
        return self._rebuilt[key]

    def note(self, key: bytes) -> None:
        """Record that something of a timeline can't be read."""
        self.unreadable[key] = None
