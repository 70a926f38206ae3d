"""Entries that jump to a far higher version, as the first after a restore does (*pure*); see `version_bases.py`.

Such an entry is promised, accepted and stored as entry chosen+1, like any other. Only when it is applied do its record
and rows move to its version, in one write. The log has no gaps, so the earlier records go, as after a state transfer.
The entry's record says where it came from: whoever has that version goes on with this entry, and whoever has one in
between, which only a lost cluster can have given, finds that the log does not reach back to it.

While the entry is open, its number is not its version. So readers are never told of a vote for it, and have it settled.
"""

from __future__ import annotations

from ....model.messages.deletion_summary import DeletionSummary
from ....model.timelines.id_kinds import last_stamp
from ....model.timelines.version_bases import LEAST_BASE, Jump
from .core import Core
from .past_deletions import summary_to
from .receipts import popped_key
from .rows import decode_record, keys_with_rows, last_write, log_key, row_key, task_key
from .timeline import Timeline


def open_jump(timeline: Timeline) -> Jump | None:
    """Return the jump of the open entry, if it makes one."""
    return None if timeline.record is None else timeline.record.jump


def place_in_log(core: Core, timeline: Timeline, version: int) -> int:
    """Return the floor if the entry after it has jumped from `version`, which names the same state; else `version`."""
    floor = timeline.floor
    if version >= floor or floor < LEAST_BASE:
        return version
    row = core.engine.get(log_key(timeline.key, floor + 1))
    return floor if row is not None and decode_record(row).jump == (version, floor + 1) else version


def skip_to(core: Core, timeline: Timeline, version: int) -> None:
    """Delete the log and the open entry, and make `version` the next one.

    The same write must store that entry, apply it and save the meta row: these are left to the caller.
    """
    engine, key, chosen = core.engine, timeline.key, timeline.chosen
    log = list(engine.scan(log_key(key, timeline.log_low), log_key(key, chosen + 1)))
    deletions = DeletionSummary.decode(summary_to(core, timeline, chosen))
    core.kept.before_trim(timeline)
    core.is_half_written = True  # no read may follow, since it would commit what is pending
    for name, row in log:
        record = decode_record(row)
        timeline.forgotten = max(timeline.forgotten, last_stamp(record.request_ids))
        timeline.written = last_write(timeline.written, record, core.wall_us())
        engine.delete(name)
    if (accepted := timeline.record) is not None:
        for item in keys_with_rows(accepted.kinds, accepted.keys):
            engine.delete(row_key(key, item, chosen + 1))
        engine.delete(log_key(key, chosen + 1))
        engine.delete(task_key(key, chosen + 1))
        if core.receipts.may_have_any and accepted.request_ids:
            engine.delete(popped_key(key, accepted.request_ids[0], chosen + 1))
    deletions.through = version - 1  # the versions in between have deleted nothing
    timeline.deletions = deletions.encode()
    if timeline.checked == chosen:
        timeline.checked = version - 1
    timeline.chosen = timeline.floor = version - 1
    timeline.log_low = timeline.log_split = version
    timeline.log_bytes, timeline.record = 0, None
    core.ids.forget(timeline)
