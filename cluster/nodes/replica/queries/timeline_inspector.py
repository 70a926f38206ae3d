"""A replica's detailed description of one timeline, for inspection and debugging (*pure*).

Computed in slices (`slices.py`), and bounded: a long timeline takes several answers. Rows, links and version of one
answer are of one instant.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from ....errors import InvalidRequest
from ....model.blocks.link import Link
from ....model.keys import (
    MAX_TIMESTAMP,
    MIN_TIMESTAMP,
    is_parts_table,
    is_system,
    split_item_key,
    split_timeline,
    system_timeline,
    table_in,
    timeline_hash,
)
from ....model.messages import (
    COUNTS,
    DELETE,
    NO_BALLOT,
    NO_ROWS,
    PUT,
    ROWS,
    AskTimeline,
    Ballot,
    BlockInfo,
    LinkInfo,
    RowInfo,
    TimelineInfo,
    WindowInfo,
    boot_id_of,
)
from ....model.timelines.deleted_spans import is_deleted
from ....model.timelines.heads import length_of
from ..state.core import Core
from ..state.link_index import LinkIndex, TableLinks
from ..state.rows import TIMESTAMP_BYTES, VERSION_BYTES, decode_row, prefix_end, rows_prefix, version_of
from ..state.timeline import Timeline
from .slices import PinnedTimeline, Slices, read_pinned

MAX_LINKS = 256  # per answer
MAX_ROWS_NAMED = 1_000
PARTS_PER_ANSWER = 128  # rows of a parts table
ROWS_PER_ANSWER = 20_000  # rows scanned; an item is never split


class _Version(NamedTuple):
    """One row of an item."""

    version: int
    written: int
    kind: int
    value_bytes: int
    row_bytes: int


class TimelineInspector:
    """Answers of one replica to `AskTimeline`."""

    def __init__(self, core: Core, links: LinkIndex) -> None:
        self.core = core
        self.links = links

    def slices(self, message: AskTimeline) -> Slices[tuple[TimelineInfo, int]]:
        """Return the answer, and the engine batch that must be durable before it is sent. Raises InvalidRequest."""
        if is_system(message.timeline) or message.window <= 0 or message.want not in (NO_ROWS, COUNTS, ROWS):
            raise InvalidRequest(
                f"malformed AskTimeline: timeline={message.timeline!r}, window={message.window}, want={message.want}; "
                "pass the timeline of an owner, a positive window, and a known kind of rows"
            )
        for bound in (message.low, message.high):
            if 0 < len(bound) < TIMESTAMP_BYTES:
                raise InvalidRequest(f"malformed AskTimeline: bound {bound!r} is not an item key")
        return (yield from read_pinned(partial(self._read, message)))

    def _read(self, message: AskTimeline, whole: bool) -> Slices[tuple[TimelineInfo, int] | None]:
        """Return the answer; None if rows of the version may have been removed during the read."""
        core = self.core
        bucket, table, owner = split_timeline(message.timeline)
        timeline = core.timelines.of(message.timeline)
        pinned = PinnedTimeline(core, timeline, core.timelines.of(system_timeline(bucket)), timeline.chosen)
        links = self.links.of_table(bucket, table)
        named: list[LinkInfo] = []
        left_out = 0
        if message.want != NO_ROWS:
            named, left_out = _links_of(message, links, timeline_hash(table, owner), owner)
        info = TimelineInfo(
            chosen=pinned.version,
            open=_open(timeline),
            wiped=pinned.wiped,
            horizon=links.horizon,
            system_version=pinned.system_version,
            links=named,
            links_left_out=left_out,
            windows=[],
            rows=[],
            next=b"",
            deleted_spans=pinned.deleted_spans,
        )
        if message.want != NO_ROWS:
            takes = _Counts(info, links, message.window) if message.want == COUNTS else _Named(info)
            if not (yield from _pass_rows(message, pinned, takes, info, whole)):
                return None
            takes.end()
        return info, pinned.last_write_batch


def _pass_rows(
    message: AskTimeline, pinned: PinnedTimeline, takes: _Counts | _Named, info: TimelineInfo, whole: bool
) -> Slices[bool]:
    """Pass the rows on, item by item, up to the limit. Return False if the version no longer holds."""
    prefix = rows_prefix(message.timeline)
    low, high = prefix + message.low, prefix + message.high if message.high else prefix_end(prefix)
    items = _Items(len(prefix), pinned.version)
    seen, most = 0, PARTS_PER_ANSWER if is_parts_table(table_in(pinned.key)) else ROWS_PER_ANSWER
    for part in pinned.rows(low, high, whole=False):  # without interruption if `whole`, but up to the limit
        if part is None:
            return False
        seen += len(part)
        for key, versions in items.of(part):
            takes.take(key, versions)
        if seen >= most or takes.is_full:
            info.next = items.key  # the item whose rows are incomplete
            return True
        if not whole:
            yield
    for key, versions in items.last():
        takes.take(key, versions)
    return True


def _links_of(message: AskTimeline, links: TableLinks, owner_hash: int, owner: bytes) -> tuple[list[LinkInfo], int]:
    """Return links within the bounds that list the owner, newest window first, and how many were left out."""
    low = split_item_key(message.low)[0] if message.low else MIN_TIMESTAMP
    high = MAX_TIMESTAMP
    if message.high:  # a bound that consists of a timestamp only excludes that instant
        high = split_item_key(message.high)[0] - (len(message.high) == TIMESTAMP_BYTES)
    naming = [link for link in links.overlapping(low, high) if link.version_of(owner_hash) >= 0]
    return [_facts_of(link, owner_hash, owner) for link in naming[:MAX_LINKS]], max(0, len(naming) - MAX_LINKS)


class _Items:
    """Groups rows by item, up to a version. Rows come ordered by item, then oldest version first."""

    def __init__(self, start: int, version: int) -> None:
        self.key = b""
        self._start = start
        self._version = version
        self._versions: list[_Version] = []

    def of(self, rows: list[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, list[_Version]]]:
        for name, row in rows:
            key = name[self._start : -VERSION_BYTES]
            if key != self.key:
                yield from self.last()
                self.key = key
            version = version_of(name)
            if version <= self._version:
                written, kind, value = decode_row(row)
                self._versions.append(_Version(version, written, kind, length_of(value), len(name) + len(row)))

    def last(self) -> Iterator[tuple[bytes, list[_Version]]]:
        if self._versions:
            yield self.key, self._versions
        self._versions = []


class _Named:
    """Collects rows one by one."""

    def __init__(self, info: TimelineInfo) -> None:
        self._rows = info.rows

    @property
    def is_full(self) -> bool:
        return len(self._rows) >= MAX_ROWS_NAMED

    def take(self, key: bytes, versions: list[_Version]) -> None:
        self._rows += [RowInfo(key, version, written, kind, size) for version, written, kind, size, _ in versions]

    def end(self) -> None:
        """Do nothing: all rows have been added."""


class _Counts:
    """Counts rows by window."""

    is_full = False

    def __init__(self, info: TimelineInfo, links: TableLinks, window: int) -> None:
        self._facts = info
        self._links = links
        self._window = window
        self._present: WindowInfo | None = None

    def take(self, key: bytes, versions: list[_Version]) -> None:
        timestamp = split_item_key(key)[0]
        window = self._present
        if window is None or timestamp >= window.end:
            self.end()
            start, end = window_of(timestamp, self._window, self._links)
            written = MAX_TIMESTAMP, MIN_TIMESTAMP
            window = self._present = WindowInfo(start, end, 0, 0, 0, 0, timestamp, timestamp, *written)
        version, _, kind, _, _ = versions[-1]
        is_there = not is_deleted(self._facts.wiped, self._facts.deleted_spans, key, version)
        is_live = is_there and timestamp >= self._facts.horizon
        window.items += is_live and kind == PUT
        window.tombstones += is_live and kind == DELETE
        window.hidden += len(versions) - is_live
        window.nbytes += sum([size for *_, size in versions])
        window.newest = timestamp
        window.first_written = min(window.first_written, *[row.written for row in versions])
        window.last_written = max(window.last_written, *[row.written for row in versions])

    def end(self) -> None:
        if self._present is not None:
            self._facts.windows.append(self._present)
            self._present = None


def window_of(timestamp: int, window: int, links: TableLinks) -> tuple[int, int]:
    """Return the window that contains a timestamp: that of the link covering it, or else one of length `window`.

    The latter is cut where it overlaps windows of links, as the next sink would do (see `sink/plan.py`).
    """
    at = bisect_right(links.starts, timestamp)
    if at and timestamp < links.links[at - 1].window_end:
        return links.links[at - 1].window_start, links.links[at - 1].window_end
    start = timestamp // window * window
    floor = links.links[at - 1].window_end if at else MIN_TIMESTAMP
    ceiling = links.starts[at] if at < len(links.starts) else MAX_TIMESTAMP
    return max(start, floor), min(start + window, ceiling)


def _facts_of(link: Link, owner_hash: int, owner: bytes) -> LinkInfo:
    blocks = [
        BlockInfo(block.file, block.offset, block.length, block.crc, block.rows, block.low, block.high)
        for block in link.blocks_of(owner)
    ]
    rules = [(rule.version, rule.event_before, rule.written_before) for rule in link.rules_of(owner_hash)]
    return LinkInfo(
        link.window_start,
        link.window_end,
        link.generation,
        link.format,
        link.run,
        link.rows,
        link.raw_bytes,
        rules,
        blocks,
        link.cold_group,
    )


def _open(timeline: Timeline) -> Ballot:
    """Return the ballot of the open entry; its round is -1 if the entry was learned, and is not a vote."""
    if timeline.accepted == NO_BALLOT:
        return NO_BALLOT
    return (-1, boot_id_of(timeline.accepted)) if timeline.learned else timeline.accepted
