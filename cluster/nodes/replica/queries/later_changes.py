"""What a timeline has got after a version, for consumers (*pure*); see `consumers/change_batches.py`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from ....errors import InvalidRequest, Unavailable
from ....model.keys import bucket_of, split_item_key
from ....model.messages import (
    MISPLACED,
    OK,
    PUT,
    QUARANTINED,
    STALE,
    AskEntries,
    AskLaterRows,
    FoundEntries,
    LaterRows,
    TimelineChanges,
    WatchedEntry,
    unpack_i64,
)
from ....model.messages.changes import SinglePuts
from ....model.timelines.fences import NO_ITEM_KEY
from ..state.core import Core
from ..state.engine import Seek
from ..state.jumps import place_in_log
from ..state.past_deletions import summary_to
from ..state.row_kinds import ITEM, LOG, end_of
from ..state.rows import ROW_HEAD_BYTES, VERSION_BYTES, decode_record, log_key, prefix_end, rows_prefix, version_of
from ..state.slice_budget import take_slice
from .slices import Slices
from .waiting_changes import summary_before, waiting_changes
from .watchers import BYTES_PER_STEP, ENTRIES_PER_STEP, ENTRY_BYTES, LogStep, expired_since, horizon_of

STEPS_PER_ANSWER = 16
BYTES_PER_ANSWER = 4 << 20
SLICES_PER_ANSWER = 80
_RECORDS_AN_ENTRY = 4  # scanning so many costs as much as reading an entry with its items
_LEAST_SCANNED = 2  # entries: a single one is found sooner by its key


def later_entries(core: Core, message: AskEntries) -> Slices[tuple[FoundEntries, int]]:
    """Return the answer. Chosen entries are durable on a majority, so it waits for no flush. Raises InvalidRequest."""
    versions = unpack_i64(message.versions)
    if len(versions) != len(message.timelines):
        raise InvalidRequest(f"malformed AskEntries: {len(message.timelines)} timelines, {len(versions)} versions")
    found: list[TimelineChanges] = []
    size, steps = 0, 0.0
    while len(found) < len(versions) and size < BYTES_PER_ANSWER and steps < STEPS_PER_ANSWER:
        if found:
            yield
        its_size, its_steps = _add_slice(core, message, versions, found)
        size, steps = size + its_size, steps + its_steps
    return FoundEntries(found), 0


def _add_slice(
    core: Core, message: AskEntries, versions: Sequence[int], found: list[TimelineChanges]
) -> tuple[int, float]:
    """Add the next timelines to an answer. Return their bytes, and their cost in steps."""
    size, steps, seek = 0, 0.0, core.engine.seeker(end_of(max(LOG, ITEM)))
    while len(found) < len(versions) and steps < 1:
        key, version, changes = message.timelines[len(found)], versions[len(found)], None
        step = LogStep(core)  # one for each, so that a timeline's entries are not cut where another's have ended
        try:
            core.isolation.set_subject(key)
            if message.only_times and bucket_of(key) in core.owned:
                changes = _first_time(core, step, key, version)
            elif message.in_columns and bucket_of(key) in core.owned:
                changes = _single_puts(core, step, seek, key, version)
            changes = changes or step.read(key, version) or TimelineChanges(key, OK, version, [])
            changes = changes if message.only_times else _unless_wiped(core, changes, version)
            if message.since_us and changes.outcome != MISPLACED and core.kept.covers(key):
                changes = _with_kept(core, step, message, changes, version)
            if message.with_deletions and changes.outcome == STALE:
                timeline = core.timelines.of(key)
                if changes.resumes:
                    changes.deletions = summary_before(core, timeline, changes.version, version)
                else:
                    changes.deletions = summary_to(core, timeline, timeline.chosen, after=version)
                step.entries += max(0, timeline.chosen - max(version, timeline.log_low)) // _RECORDS_AN_ENTRY
            found.append(changes)
        except Unavailable:
            found.append(TimelineChanges(key, QUARANTINED, version, []))
        core.isolation.subject = b""
        size += step.size
        steps += max(step.entries / ENTRIES_PER_STEP, step.size / BYTES_PER_STEP)
    return size, steps


def _with_kept(
    core: Core, step: LogStep, message: AskEntries, logged: TimelineChanges, version: int
) -> TimelineChanges:
    """Answer a group from the kept entries if the log can't. A record's time does not show that its entry is kept."""
    timeline = core.timelines.read_only(logged.timeline)
    if logged.outcome != STALE and not (message.only_times and place_in_log(core, timeline, version) < timeline.floor):
        return logged
    found = waiting_changes(core, step, logged.timeline, version, message.since_us)
    if message.only_times:
        found.entries = [WatchedEntry(entry.version, entry.written, b"", [], []) for entry in found.entries[:1]]
    return found if logged.outcome == STALE or found.is_lost else logged


def _unless_wiped(core: Core, found: TimelineChanges, version: int) -> TimelineChanges:
    """Answer as if the rows that a wipe hides were deleted already: only a group that has existed before gets them."""
    first_put = version + 1 if found.puts else next((entry.version for entry in found.entries if PUT in entry.kinds), 0)
    if first_put and first_put <= core.timelines.of(found.timeline).wiped:
        return TimelineChanges(found.timeline, STALE, first_put, [])
    return found


def _first_time(core: Core, step: LogStep, key: bytes, version: int) -> TimelineChanges | None:
    """Return the next entry without its items, which its record may outlast. None if there is no such record."""
    timeline = core.timelines.read_only(key)
    version = place_in_log(core, timeline, version)
    row = core.engine.get(log_key(key, version + 1)) if timeline.log_low <= version + 1 <= timeline.chosen else None
    if row is None or not (record := decode_record(row)).keys:  # one with only ids may have the time of its copying
        return None
    step.entries += 2
    return TimelineChanges(key, OK, timeline.chosen, [WatchedEntry(version + 1, record.written, b"", [], [])])


def _single_puts(core: Core, step: LogStep, seek: Seek, key: bytes, version: int) -> TimelineChanges | None:
    """Return the next entries in columns, None unless each puts one item. Those of appends take two seeks in all."""
    timeline, one_put = core.timelines.of(key), bytes((PUT,))
    count = min(timeline.chosen - version, ENTRIES_PER_STEP)
    if count < _LEAST_SCANNED or version < timeline.floor or expired_since(core, key, version + 1):
        return None
    puts, prefix, names, size = SinglePuts([], [], []), rows_prefix(key), [], 0
    last = log_key(key, version + count)
    for name, row in islice(seek(log_key(key, version + 1)), count):
        if name > last or (record := decode_record(row)).kinds != one_put:
            return None
        puts.written.append(record.written)
        puts.keys += record.keys
        names.append(prefix + record.keys[0] + name[-VERSION_BYTES:])
    if len(names) < count or NO_ITEM_KEY in puts.keys:
        return None
    rows = seek(names[0])
    for wanted in names:
        name, row = next(rows, (b"", b""))
        if name != wanted:
            rows = iter(())
            if not (row := core.engine.get(wanted) or b""):
                return None
        puts.values.append(row[ROW_HEAD_BYTES:])
        if (size := size + len(row)) >= BYTES_PER_STEP:
            count = len(puts.values)
            del puts.written[count:], puts.keys[count:]
            break
    step.entries, step.size = 2 + count // 2, size + ENTRY_BYTES * count
    return TimelineChanges(key, OK, timeline.chosen, [], horizon_of(core, key), puts)


def later_rows(core: Core, message: AskLaterRows) -> Slices[tuple[LaterRows, int]]:
    """Return the answer. It has a span for each run of slices with such rows, so it is short whatever their order."""
    core.isolation.set_subject(message.timeline)
    answer = LaterRows(core.timelines.read_only(message.timeline).chosen, [], message.cursor)
    prefix, continues = rows_prefix(message.timeline), False
    for _ in range(SLICES_PER_ANSWER):
        rows, is_full = take_slice(core.engine.scan_once(prefix + answer.next, prefix_end(prefix)), core.settings)
        names = [name[len(prefix) :] for name, _ in rows]
        later = [name for name in names if version_of(name) > message.version]
        if later:
            first, last = (split_item_key(name[:-VERSION_BYTES])[0] for name in (later[0], later[-1]))
            answer.spans.append((answer.spans.pop()[0] if continues else first, last))
        continues, answer.next = bool(later), names[-1] + b"\x00" if is_full else b""
        if not is_full:
            break
        yield
    return answer, 0
