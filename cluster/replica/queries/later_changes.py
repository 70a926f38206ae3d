"""What a timeline has got after a version, for consumers (*pure*); see `client/consumers/batches.py`."""

from __future__ import annotations

from ...errors import InvalidRequest, Unavailable
from ...keys import split_item_key
from ...messages import (
    OK,
    QUARANTINED,
    STALE,
    AskEntries,
    AskLaterRows,
    FoundEntries,
    LaterRows,
    TimelineChanges,
    unpack_i64,
)
from ..state.core import Core
from ..state.rows import VERSION_BYTES, prefix_end, rows_prefix, version_of
from .slices import Slices
from .watchers import BYTES_PER_STEP, ENTRIES_PER_STEP, LogStep

STEPS_PER_ANSWER = 16
BYTES_PER_ANSWER = 4 << 20
SLICES_PER_ANSWER = 80


def later_entries(core: Core, message: AskEntries) -> Slices[tuple[FoundEntries, int]]:
    """Return the answer. Chosen entries are durable on a majority, so it waits for no flush. Raises InvalidRequest."""
    versions = unpack_i64(message.versions)
    if len(versions) != len(message.timelines):
        raise InvalidRequest(f"malformed AskEntries: {len(message.timelines)} timelines, {len(versions)} versions")
    found: list[TimelineChanges] = []
    size, steps, slices = 0, 0.0, 0
    for key, version in zip(message.timelines, versions, strict=True):
        step = LogStep(core)  # one for each, so that a timeline's entries are not cut where another's have ended
        try:
            core.set_subject(key)
            one = step.read_time(key, version) if message.only_times else step.read(key, version, in_bulk=True)
            if one and one.entries and not message.only_times and version < (wiped := core.read_only(key).wiped):
                one = TimelineChanges(key, STALE, wiped, [])  # the values are deleted, though their rows are still here
        except Unavailable:
            one = TimelineChanges(key, QUARANTINED, version, [])
        found.append(one or TimelineChanges(key, OK, version, []))
        core.subject = b""
        size += step.size
        steps += max(step.entries / ENTRIES_PER_STEP, step.size / BYTES_PER_STEP)
        if size >= BYTES_PER_ANSWER or steps >= STEPS_PER_ANSWER:
            break
        if int(steps) > slices:
            slices = int(steps)
            yield
    return FoundEntries(found), 0


def later_rows(core: Core, message: AskLaterRows) -> Slices[tuple[LaterRows, int]]:
    """Return the answer. It has a span for each run of slices with such rows, so it is short whatever their order."""
    core.set_subject(message.timeline)
    answer = LaterRows(core.read_only(message.timeline).chosen, [], message.cursor)
    prefix, continues = rows_prefix(message.timeline), False
    for _ in range(SLICES_PER_ANSWER):
        names, is_last = _slice(core, prefix, answer.next)
        later = [name for name in names if version_of(name) > message.version]
        if later:
            first, last = (split_item_key(name[:-VERSION_BYTES])[0] for name in (later[0], later[-1]))
            answer.spans.append((answer.spans.pop()[0] if continues else first, last))
        continues, answer.next = bool(later), b"" if is_last else names[-1] + b"\x00"
        if is_last:
            break
        yield
    return answer, 0


def _slice(core: Core, prefix: bytes, cursor: bytes) -> tuple[list[bytes], bool]:
    """Return the names of the next rows, without their prefix, and whether they are the last."""
    names, size = [], 0
    for name, row in core.engine.scan_once(prefix + cursor, prefix_end(prefix)):
        names.append(name[len(prefix) :])
        size += len(row)
        if len(names) >= core.settings.slice_rows or size >= core.settings.slice_bytes:
            return names, False
    return names, True
