"""A replica's answers to readers of a whole table: rows of timelines, and the blocks that have the others (*pure*).

Rows and blocks of a timeline are of one instant, so together they are its items, whatever the sink does. The answer is
computed in slices (`slices.py`). Timelines are not loaded into memory: that would evict others which are in use.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import partial

import msgspec

from ...blocks.link import Block, encode_link
from ...keys import bucket_of, split_timeline, system_timeline, timeline_hash, timestamp_floor
from ...messages import PUT, AskItems, BucketItems, Items, TimelineItems
from ..state.core import Core
from ..state.link_index import LinkIndex, TableLinks
from ..state.rows import ROW_HEAD_BYTES, VERSION_BYTES, row_head_of, rows_prefix
from .slices import PinnedTimeline, Slices, read_pinned

MAX_ANSWER_BYTES = 8 << 20  # regardless of the requested limit; the last timeline may add as much again
_TIMELINE_ROWS = 16  # cost of looking at a timeline, in rows scanned
_ROWS_AT_ONCE = 1_000  # that are converted to columns
_BLOCK_BYTES = 200  # of a block's place in an answer
_ROW_BYTES = 4_096  # a larger row counts as several


class TableItems:
    """One answer to `AskItems`."""

    def __init__(self, core: Core, links: LinkIndex, message: AskItems) -> None:
        self._core = core
        self._links = links
        self._message = message
        self._limit = min(message.limit_bytes, MAX_ANSWER_BYTES)
        self._size = 0
        self._cost = 0  # of the current slice, in rows scanned

    def slices(self) -> Slices[tuple[Items, int]]:
        """Return the answer, and the engine batch that must be durable first."""
        core, message = self._core, self._message
        answer, after = Items(), 0
        parts: dict[tuple[int, int, bytes], tuple[BucketItems, TableLinks]] = {}
        for index, key in enumerate(message.timelines):
            yield from core.upcoming.before_rows(message.timelines, index, message.low, message.high)
            core.set_subject(key)
            pinned, links, items, high = yield from read_pinned(partial(self._read, key, answer))
            core.subject = b""
            answer.done += 1
            if items is None:
                answer.behind.append(key)
            else:
                place = bucket_of(key), pinned.system_version, high
                if place not in parts:
                    parts[place] = BucketItems(links.horizon, high), links
                    blocks = sum(len(link.blocks) for link in links.links)
                    self._size += min(_BLOCK_BYTES * blocks, self._limit // 2)  # room is left for its timelines
                parts[place][0].timelines.append(items)
                after = max(after, pinned.dirty, core.timeline(system_timeline(bucket_of(key))).dirty)
            if self._size >= self._limit:
                break
            if self._is_slice_over(_TIMELINE_ROWS):
                yield
        for part, links in parts.values():
            yield from self._add_links(part, links)
            answer.parts.append(part)
        return answer, after

    def _is_slice_over(self, rows: int) -> bool:
        self._cost += rows
        if self._cost < self._core.settings.slice_rows:
            return False
        self._cost = 0
        return True

    def _read(
        self, key: bytes, answer: Items, whole: bool
    ) -> Slices[tuple[PinnedTimeline, TableLinks, TimelineItems | None, bytes] | None]:
        """Read a timeline for `read_pinned`, and return where its rows end. No items if this replica is behind."""
        core, message = self._core, self._message
        bucket, table, owner = split_timeline(key)
        timeline, system = core.read_only(key), core.timeline(system_timeline(bucket))
        pinned, links = PinnedTimeline(core, timeline, system, timeline.chosen), self._links.of_table(bucket, table)
        linked = links.needed.of(timeline_hash(table, owner)) if links.links else 0  # see `Link.needed_version`
        needed = (timeline, max(linked, message.floors[key])), (system, message.floors[system.key])
        if lacking := {one.key: version for one, version in needed if one.chosen < version}:
            answer.lacking |= lacking
            return pinned, links, None, b""
        prefix, high = rows_prefix(key), message.high
        at: bytes | None = prefix + min(max(message.low, timestamp_floor(links.horizon)), high)
        newest: dict[bytes, tuple[int, bytes]] = {}
        size, last = 0, b""
        while at is not None:
            rows, at = core.engine.scan_once(at, prefix + high), None
            for name, row in rows:
                item, version = name[len(prefix) : -VERSION_BYTES], int.from_bytes(name[-VERSION_BYTES:])
                if size >= self._limit and item != last:
                    high = item
                    break
                size, last = size + len(name) + len(row), item
                if version <= pinned.version and not pinned.hides(item, version):
                    newest[item] = version, row  # an item's rows come oldest first
                if self._is_slice_over(1 + len(row) // _ROW_BYTES) and not whole:
                    at = name + b"\x00"
                    break
            del rows  # no iterator of the engine stays open between slices
            if at is not None:
                yield
                if not pinned.holds():
                    return None
        self._size += size + sum(len(one.low) + len(one.high) + 16 for one in pinned.erasures)
        items = TimelineItems(key, pinned.wiped, pinned.erasures)
        for count, (item, (version, row)) in enumerate(newest.items(), 1):
            written, kind = row_head_of(row)
            if kind == PUT:
                items.keys.append(item)
                items.values.append(row[ROW_HEAD_BYTES:])
                items.versions.append(version)
                items.written.append(written)
            else:
                items.deleted.append(item)
            if not count % _ROWS_AT_ONCE and not whole:
                yield
        return pinned, links, items, high

    def _add_links(self, part: BucketItems, links: TableLinks) -> Slices[None]:
        """Add the blocks that may have items of a part."""
        owners = [split_timeline(one.timeline)[2] for one in part.timelines]

        def is_wanted(block: Block) -> bool:
            has_owner = owners[-1] >= block.first_owner and (
                owners[bisect_left(owners, block.first_owner)] <= block.last_owner
            )
            return has_owner and block.low < part.high and block.high > self._message.low

        for link in links.links:
            blocks = link.blocks_of(owners[0]) if len(owners) == 1 else link.blocks
            if wanted := list(filter(is_wanted, blocks)):
                part.links.append(encode_link(msgspec.structs.replace(link.without_owners(), blocks=wanted)))
            if self._is_slice_over(2 + len(blocks)):
                yield
