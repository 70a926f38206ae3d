"""Which blocks may hold visible items of a timeline, judged without reading them (*pure*).

A link records up to which version its blocks have rows of an owner. If a wipe or a deleted span of at least that
version covers a part of a block, nothing in that part is visible. Neither is anything below the retention horizon.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter

from ..keys import timeline_hash
from ..timelines.deleted_spans import DeletedSpans
from .link import Block, Link

_low_of = attrgetter("low")


def visible_end(deleted_spans: DeletedSpans, version: int, low: bytes, high: bytes) -> bytes:
    """Return where [low, high) ends without the deleted spans at its newer end, `low` if all of it is deleted.

    `version`: no row of the range has a greater one. `high` is a bound, not b"".
    """
    at = bisect_left(deleted_spans, high, key=_low_of) - 1
    while at >= 0 and high > low:
        one = deleted_spans[at]
        if one.version < version or (one.high and one.high < high):
            break
        high, at = one.low, at - 1
    return max(low, high)


def visible_blocks(
    link: Link, owner: bytes, low: bytes, high: bytes, *, wiped: int, deleted_spans: DeletedSpans
) -> list[Block]:
    """Return the blocks that may hold visible items of an owner in [low, high) (b"" = no bound)."""
    blocks = [block for block in link.blocks_of(owner) if block.high > low and (not high or block.low < high)]
    if not blocks or not (wiped or deleted_spans):
        return blocks
    version = link.needed_version(timeline_hash(link.table, owner))
    if 0 < version <= wiped:
        return []
    if version and deleted_spans:
        spans = [(max(block.low, low), min(block.high, high or block.high)) for block in blocks]
        blocks = [
            block
            for block, span in zip(blocks, spans, strict=True)
            if visible_end(deleted_spans, version, *span) > span[0]
        ]
    return blocks
