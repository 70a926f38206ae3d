"""The newest rows of a span of a timeline, for a reader (*pure*).

In most timelines each row is a live item of its own. These are taken in one short loop. From the first row of another
kind on, the scan also handles open entries, replaced items and deletions, at three times the work for a row.
"""

from __future__ import annotations

from collections.abc import Callable

from ...messages import DELETE, PUT
from ..core import Core
from ..rows import ROW_HEAD_BYTES, VERSION_BYTES, decode_row, end_of_rows, row_head_of, rows_prefix
from ..timeline import Timeline
from .check_answer import ROW_BYTES, CheckAnswer
from .walks import Walk, note_deleted

RANGE_BYTES = 4 << 20  # limit of a range, which a slow node must be able to send before the reader times out
MAX_HIDDEN_ROWS = 2_000  # deleted and superseded rows that a range skips before it ends early


def add_newest(
    core: Core,
    answer: CheckAnswer,
    timeline: Timeline,
    is_linked: Callable[[bytes, bytes], bool],
    span: tuple[bytes, bytes],
    limit: int,
) -> bytes:
    """Append visible rows, tombstones included, newest first, until there are `limit` live ones.

    Return the lowest key that was looked at if the range ends early, b"" if it is whole. `span`: the range begins below
    the first key, and ends at the second one (b"" = no bound). `is_linked`: whether blocks may hold items between two
    keys.
    """
    start = len(answer.keys)
    floor = _plain_rows(core, answer, timeline, span, limit)
    return _other_rows(core, answer, start, timeline, is_linked, span, limit) if floor is None else floor


def _plain_rows(
    core: Core, answer: CheckAnswer, timeline: Timeline, span: tuple[bytes, bytes], limit: int
) -> bytes | None:
    """Do the same as `add_newest` for as long as each row is a live item of its own; return None at any other."""
    before, stop = span
    prefix = rows_prefix(timeline.key)
    low, high = end_of_rows(prefix, stop) if stop else prefix, end_of_rows(prefix, before)
    cleared, chosen, key_at, size = timeline.cleared, timeline.chosen, len(prefix), answer.size
    keys, values, versions, times = answer.keys, answer.values, answer.versions, answer.written
    start, last = len(keys), b""
    floor: bytes | None = b""
    for name, row in core.engine.scan(low, high, reverse=True) if low < high else ():
        key, version = name[key_at:-VERSION_BYTES], int.from_bytes(name[-VERSION_BYTES:])
        written, kind = row_head_of(row)
        if not cleared < version <= chosen or kind == DELETE or key == last:
            floor = None
            break
        if not limit or (last and size >= RANGE_BYTES):
            floor = last
            break
        keys.append(last := key)
        values.append(row[ROW_HEAD_BYTES:])
        versions.append(version)
        times.append(written)
        size += len(key) + len(row) + ROW_BYTES - ROW_HEAD_BYTES
        limit -= 1
    answer.kinds += bytes((PUT,)) * (len(keys) - start)
    answer.size = size
    return floor


def _other_rows(
    core: Core,
    answer: CheckAnswer,
    start: int,
    timeline: Timeline,
    is_linked: Callable[[bytes, bytes], bool],
    span: tuple[bytes, bytes],
    limit: int,
) -> bytes:
    """Do the rest of `add_newest`, whatever the rows are. The answer has its live items from index `start` on."""
    before, stop = span
    live = len(answer.keys) - start
    last = answer.keys[-1] if live else b""
    floor = b""
    most = limit + MAX_HIDDEN_ROWS
    walk = Walk(core.engine, core.quiet.hidden, timeline, last or before, is_linked, stop)
    for seen, (key, version, row) in enumerate(walk.rows(), live):
        if version > timeline.chosen or key == last:
            continue  # not chosen yet, or superseded: a key's versions come newest first
        if live >= limit or (live and answer.size >= RANGE_BYTES) or (last and seen >= most):
            floor = last
            if live < limit and timeline.hides(key, version):
                note_deleted(core.engine, core.quiet.hidden, timeline, key)
            break
        last = key
        if timeline.hides(key, version):
            continue
        written, kind, value = decode_row(row)
        answer.add_row(key, version, written, kind, value)
        if kind != DELETE:
            live += 1
            walk.sees(key)
    walk.end(is_whole=not floor)
    return floor
