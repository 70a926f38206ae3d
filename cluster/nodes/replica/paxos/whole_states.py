"""What a whole state changes in a timeline, whether it comes from a peer, another group or a backup (*pure*)."""

from __future__ import annotations

from ....model.keys import bucket_of, bucket_prefix, is_system
from ....model.messages import NO_BALLOT
from ....model.messages.deletion_summary import later_summary
from ....model.timelines.deleted_spans import joined
from ..state.core import Core
from ..state.link_directory import head_key
from ..state.past_deletions import has_summary
from ..state.rows import ids_record, log_key, rows_prefix, task_key
from ..state.sink_bounds import table_prefix
from ..state.timeline import IncomingState, Timeline


def put_state(core: Core, timeline: Timeline, incoming: IncomingState, now_us: int) -> dict[int, list[bytes]]:
    """Put a state's rows, request ids and tasks into the pending batch, and update `timeline`. Return the ids by entry.

    The same write must delete what the state replaces, and save the meta row: both are left to the caller.
    """
    engine, key = core.engine, timeline.key
    assert core.is_half_written, "a state and its meta row are one write"
    stays = incoming.version <= timeline.chosen  # it is being repaired, and keeps its later entries
    for name, row in incoming.rows:
        engine.put(rows_prefix(key) + name, row)
    if incoming.area:
        core.staging.swap(incoming.area, rows_prefix(key))
    core.sink_bounds.forget(key)
    if incoming.first_row:
        core.expiry.note(key, [incoming.first_row])
    ids = dict(incoming.request_ids)
    if stays and timeline.log_low > incoming.version + 1:
        ids = {}  # our own log begins later: it would have a gap
    else:
        timeline.log_low = min(ids) if ids else incoming.version + 1
    for entry, request_ids in ids.items():
        ballot = incoming.ballot if entry == incoming.version else NO_BALLOT
        engine.put(log_key(key, entry), ids_record(ballot, incoming.origin, request_ids, now_us))
        timeline.raise_stamp(request_ids)
    if is_system(key):
        _replace_links(core, key, incoming)
    elif incoming.wiped != timeline.wiped or incoming.deleted_spans != timeline.deleted_spans:
        _add_task(core, key, incoming.version)
    timeline.forgotten = max(timeline.forgotten, incoming.forgotten)
    if has_summary(timeline):
        timeline.deletions = later_summary(timeline.deletions, incoming.deletions)
    timeline.checked = 0
    timeline.written = max(timeline.written, now_us)
    timeline.floor = max(timeline.floor, incoming.version)
    if timeline.wiped < incoming.version:  # even if it is greater: it may stand for rows that are replaced here
        timeline.wiped = incoming.wiped
    timeline.deleted_spans = joined(timeline.deleted_spans, incoming.deleted_spans) if stays else incoming.deleted_spans
    if not stays:
        timeline.chosen = incoming.version
        timeline.log_split = incoming.version + 1
        timeline.log_bytes = 0
        timeline.ballot = incoming.ballot
        timeline.origin = incoming.origin
        timeline.promised = timeline.accepted = NO_BALLOT
        timeline.record = None
        timeline.learned = False
    return ids


def _replace_links(core: Core, system: bytes, incoming: IncomingState) -> None:
    """Drop what was derived from a bucket's links, and evict by all of the new ones."""
    bucket = bucket_of(system)
    core.summaries.invalidate(bucket)
    core.summaries.replaced.add(bucket)
    core.summaries.horizon_moved(bucket)
    for table in core.summaries.tables_of(bucket):  # a repaired state may have the same version
        core.engine.delete(head_key(table_prefix(bucket_prefix(bucket), table)))
    for version in sorted({incoming.version, *incoming.link_versions}):
        _add_task(core, system, version)


def _add_task(core: Core, key: bytes, version: int) -> None:
    core.engine.put(task_key(key, version), b"")
    core.tasks_due.append((key, version))
