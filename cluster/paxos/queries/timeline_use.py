"""Whether a timeline holds anything, and when it was last written, without reading its items (*pure*)."""

from __future__ import annotations

from collections.abc import Sequence

from ...blocks.link import Link
from ...blocks.visible import visible_blocks
from ...messages import DELETE, HOLDS_ROWS, IS_PURGING, PUT
from ..engine import Engine
from ..rows import decode_record, log_key, prefix_end, rows_prefix, version_of
from ..timeline import Timeline


def flags_of_rows(engine: Engine, timeline: Timeline) -> int:
    """Return `HOLDS_ROWS`, `IS_PURGING` or 0, by a timeline's first row in the storage tier."""
    prefix = rows_prefix(timeline.key)
    first = next(iter(engine.scan(prefix, prefix_end(prefix))), None)
    if first is None:
        return 0
    return HOLDS_ROWS if version_of(first[0]) > timeline.wiped else IS_PURGING


def is_in_blocks(links: Sequence[Link], owner: bytes, wiped: int) -> bool:
    """Return whether blocks may have rows of an owner above version `wiped`, expired ones included."""
    return any(visible_blocks(link, owner, b"", b"", wiped=wiped, erasures=())[0] for link in reversed(links))


def last_write_us(engine: Engine, timeline: Timeline) -> int:
    """Return a time after which no single item of a timeline was put or deleted; 0 if that is unknown for now.

    Deletions of spans don't count: else `keep_last` would keep a timeline alive.
    """
    low, high = log_key(timeline.key, timeline.log_low), log_key(timeline.key, timeline.chosen + 1)
    for _, row in engine.scan(low, high, reverse=True):
        record = decode_record(row)
        if not record.written:  # only ids, from an earlier release: the mark gets a time when it is removed
            return 0
        if PUT in record.kinds or DELETE in record.kinds:
            return max(record.written, timeline.written)
    return timeline.written
