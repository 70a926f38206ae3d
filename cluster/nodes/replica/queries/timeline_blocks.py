"""The cold blocks that a replica names to the readers of one timeline (*pure*).

Blocks in which all of its rows are deleted or expired are left out (`blocks/visible.py`), so that nobody reads them.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import starmap
from operator import attrgetter

from ....model.blocks.link import Block, Link
from ....model.blocks.visible import visible_blocks
from ....model.keys import (
    MIN_TIMESTAMP,
    is_parts_table,
    split_item_key,
    split_timeline,
    timeline_hash,
    timestamp_floor,
)
from ....model.messages import LinkRef
from ..state.link_index import NO_LINKS, OwnerLinks
from ..state.timeline import Timeline

MAX_LINKS = 64  # blocks listed for one range, unless more of them overlap
_MARGIN = 2  # the rows of a block are an estimate, and too few cost the reader a round trip

_high_of = attrgetter("high")


class TimelineBlocks:
    """The blocks that may hold visible items of a timeline. Spans are [low, high) of item keys, b"" = no bound."""

    __slots__ = ("_links", "_owner", "_owner_hash", "_timeline", "horizon")

    def __init__(self, links: OwnerLinks, timeline: Timeline) -> None:
        self.horizon = links.horizon
        self._links = links
        self._owner, self._owner_hash = b"", 0
        if links is not NO_LINKS:
            _, table, self._owner = split_timeline(timeline.key)
            self._owner_hash = timeline_hash(table, self._owner)
        self._timeline = timeline

    def within(self, low: bytes, high: bytes) -> list[LinkRef]:
        """Return all blocks of a span, newest window first."""
        return [ref for refs in self._by_window(low, high) for ref in refs] if self._links is not NO_LINKS else []

    def may_hold(self, low: bytes, high: bytes) -> bool:
        """Return whether a span has any block."""
        return any(self._windows(low, high))

    def may_reach(self, key: bytes) -> bool:
        """Return whether the table's blocks in this bucket, of whichever owner, may have items from a key on."""
        return self._links.may_reach(split_item_key(key)[0])

    def newest(self, low: bytes, high: bytes, rows: int) -> tuple[list[LinkRef], bytes]:
        """Return the newest blocks of a span, and the key down to which these are all.

        `rows`: how many the reader wants of them. Older windows are left out once the newer ones have well over that.
        """
        found: list[LinkRef] = []
        missing = _MARGIN * rows
        for link, blocks in self._windows(low, high) if self._links is not NO_LINKS else ():
            if missing <= 0 and not self._timeline.deleted_spans:  # which may hide any number of rows
                return found, max(map(_high_of, blocks))
            for ref in sorted(self._refs_of(link, blocks), key=_high_of, reverse=True):
                if len(found) >= MAX_LINKS and ref.high < min(found[0].high, high or found[0].high):
                    return found, ref.high
                found.append(ref)
                missing -= ref.rows * ref.is_below(high)
        return found, low

    def first_end(self, low: bytes, high: bytes) -> bytes:
        """Return where the first block of a span ends, or the end of the span if that comes first."""
        ends = [ref.high for ref in next(self._by_window(low, high, oldest_first=True), [])]
        return min([*ends, high] if high else ends, default=high)

    def newest_timestamp(self, before: bytes = b"") -> int | None:
        """Return a timestamp that no visible item below `before` in a block exceeds, None if there is no such item."""
        for _, blocks in self._windows(b"", before) if self._links is not NO_LINKS else ():
            return split_item_key(max(map(_high_of, blocks)))[0]
        return None

    def _by_window(self, low: bytes, high: bytes, *, oldest_first: bool = False) -> Iterator[list[LinkRef]]:
        """Yield the blocks of each window that has any in a span."""
        return starmap(self._refs_of, self._windows(low, high, oldest_first=oldest_first))

    def _windows(self, low: bytes, high: bytes, *, oldest_first: bool = False) -> Iterator[tuple[Link, list[Block]]]:
        if self.horizon > MIN_TIMESTAMP:
            low = max(low, timestamp_floor(self.horizon))
        if high and low >= high:
            return
        first = split_item_key(low)[0] if low else MIN_TIMESTAMP
        if not self._links.may_reach(first):
            return
        timeline, owner_hash = self._timeline, self._owner_hash
        if (last := self._links.last_start(owner_hash)) is None:
            return
        last = min(last, split_item_key(high)[0]) if high else last
        for link in self._links.overlapping(first, last, oldest_first=oldest_first):
            if link.lists(owner_hash):
                blocks = visible_blocks(
                    link, self._owner, low, high, wiped=timeline.wiped, deleted_spans=timeline.deleted_spans
                )
                if blocks:
                    yield link, blocks

    def _refs_of(self, link: Link, blocks: list[Block]) -> list[LinkRef]:
        count, version = link.estimated_count(self._owner_hash), link.needed_version(self._owner_hash)
        return [
            LinkRef(
                link.bucket,
                link.window_start,
                link.format,
                block.file,
                block.offset,
                block.length,
                block.crc,
                block.low,
                block.high,
                link.cold_group,
                version,
                is_parts_table(link.table),
                block.rows if count and block.first_owner == block.last_owner else min(count, block.rows),
            )
            for block in blocks
        ]
