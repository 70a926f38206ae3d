"""Finds the tier of some items of an owner, and the owner's part of each cold window.

*Pure* (a script, see `effects.py`). A link only says that some block of its window has the owner, so the newest blocks
are read.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import google_crc32c

from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Timeouts
from ...infra.scripting.view import View
from ...model.blocks.block import DecodedBlock, decode_block
from ...model.keys import item_key, split_item_key, timeline_key, timestamp_floor
from ...model.messages import COUNTS, ROWS, AskTimeline, BlockBytes, BlockInfo, BlockRead, LinkInfo, TimelineInfo
from ...model.timelines.deleted_spans import is_deleted
from ...model.timelines.packed_items import Item
from .explain_erasure import newer_rows
from .explanation import AGREES, BOTH, COLD, STORAGE, UNKNOWN, Explanation

MAX_BLOCKS = 16
_TIMEOUTS = Timeouts(3.0, quiet_s=1.0)  # with a store that hangs, the rest is still of use


@dataclass(slots=True)
class Places:
    """`tiers`: of each item that was asked for, by timestamp and id; missing if unknown.

    `sunk`: the timestamps of the owner's items in each window whose blocks were all read, by the window's start.
    """

    tiers: dict[tuple[int, bytes], str] = field(default_factory=dict)
    sunk: dict[int, list[int]] = field(default_factory=dict)

    def tier_of(self, item: Item) -> str:
        """Return `STORAGE`, `COLD`, `BOTH` or `UNKNOWN`."""
        return self.tiers.get((item.timestamp, item.id), UNKNOWN)


def find_places(view: View, found: Explanation, items: Sequence[Item]) -> Script[Places]:
    """Locate items that were just read from an explained timeline. What no node tells is left out."""
    places = Places()
    node = next((replica.node for replica in found.replicas if replica.state == AGREES), None)
    if node is None:
        return places
    timeline = timeline_key(found.table.encode(), found.owner, view.routing.topology.buckets)
    keys = [item_key(item.timestamp, item.id) for item in items]
    queries = [AskTimeline(timeline, found.window, ROWS, key, key + b"\xff") for key in keys]
    counts = AskTimeline(timeline, found.window, COUNTS)
    whole, *answers = yield [_TIMEOUTS.call(view, node, query) for query in (counts, *queries)]
    in_blocks: set[tuple[bytes, int]] = set()
    if (
        isinstance(whole, TimelineInfo)
        and whole.links
        and (newer := (yield from newer_rows(node, timeline))) is not None
    ):
        in_blocks = yield from _read_windows(view, found, whole, newer, places)
    for item, key, info in zip(items, keys, answers, strict=True):
        if not isinstance(info, TimelineInfo) or info.chosen < item.version:
            continue
        versions = [row.version for row in info.rows if row.key == key]
        if item.version in versions:
            places.tiers[item.timestamp, item.id] = BOTH if (key, item.version) in in_blocks else STORAGE
        elif info.links and max(versions, default=0) < item.version:  # else it was changed meanwhile
            places.tiers[item.timestamp, item.id] = COLD
    return places


def _read_windows(
    view: View, found: Explanation, info: TimelineInfo, newer: Mapping[bytes, int], places: Places
) -> Script[set[tuple[bytes, int]]]:
    """Fill `places.sunk`. Return key and version of the items that were read. `newer`: see `newer_rows`."""
    links: list[LinkInfo] = []
    for link in info.links:
        if link.window_end > info.horizon and sum(len(one.blocks) for one in (*links, link)) <= MAX_BLOCKS:
            links.append(link)
    decoded = yield from _read_blocks(view, found.bucket, links)
    floor, seen = timestamp_floor(info.horizon), set()
    for link in links:
        if all((block.file, block.offset) in decoded for block in link.blocks):
            timestamps = places.sunk.setdefault(link.window_start, [])
            for block in link.blocks:
                keys, _, versions, _ = decoded[block.file, block.offset].rows_of(found.owner, block.low, block.high)
                for key, version in zip(keys, versions, strict=True):
                    is_gone = key < floor or is_deleted(info.wiped, info.deleted_spans, key, version)
                    if not is_gone and version >= newer.get(key, 0):
                        seen.add((key, version))
                        timestamps.append(split_item_key(key)[0])
    return seen


def _read_blocks(view: View, bucket: int, links: Sequence[LinkInfo]) -> Script[dict[tuple[str, int], DecodedBlock]]:
    """Return the blocks that some cold node has intact, by file and offset."""
    decoded: dict[tuple[str, int], DecodedBlock] = {}
    wanted: list[tuple[LinkInfo, BlockInfo, Sequence[str]]] = [
        (link, block, view.routing.cold_order(bucket, link.window_start, link.cold_group))
        for link in links
        for block in link.blocks
    ]
    while wanted:
        answers = yield [
            _TIMEOUTS.call(view, nodes[0], BlockRead(block.file, block.offset, block.length, block.crc))
            for _, block, nodes in wanted
        ]
        asked, wanted = wanted, []
        for (link, block, nodes), answer in zip(asked, answers, strict=True):
            if isinstance(answer, BlockBytes) and google_crc32c.value(answer.data) == block.crc:
                decoded[block.file, block.offset] = decode_block(answer.data, link.format)
            elif nodes[1:]:
                wanted.append((link, block, nodes[1:]))
    return decoded
