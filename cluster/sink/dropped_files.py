"""Hands the files of dropped tables to the garbage collection (see `client/drop_links.py`). *Pure* (scripts).

A file is noted before its links go, and the drop may still be at work, or be interrupted. So each run judges the file
again, and only removes the note once the file is dead, and in the record of the runs.
"""

from __future__ import annotations

from ..client.drop_links import notes_timeline
from ..client.page_reads import PageQueries, PageResult
from ..client.scripts import WriteRequest, read_pages, write
from ..client.write_requests import wipe_of
from ..effects import Script
from ..errors import TimeTierError, VersionConflict
from ..keys import item_key
from ..messages import DELETE
from .calls import current_versions
from .file_facts import look_at
from .garbage import Garbage
from .run import SinkRun

_NOTES_A_PAGE = 500


def take_dropped_files(run: SinkRun, garbage: Garbage) -> Script[None]:
    """Have this run judge the files that drops have noted. A failure goes to the report. Raises Fenced."""
    timeline = notes_timeline(run.view.routing.topology.buckets)
    try:
        if (yield from current_versions(run.view, [timeline], run.settings))[timeline]:
            yield from _take(run, garbage, timeline)
    except TimeTierError as error:
        run.report.add_error(f"files of dropped tables are kept: {error.message}")


def _take(run: SinkRun, garbage: Garbage, timeline: bytes) -> Script[None]:
    before, has_deleted = b"", False
    while (page := (yield from _page(run, timeline, before))).items:
        files = {item.id.decode(): int(item.value) for item in page.items}
        # A cold group is only removed when it has no files.
        gone = [name for name, group in files.items() if group >= run.view.routing.topology.used_cold_groups]
        for name in gone:
            del files[name]
        found = yield from look_at(run, files, fenced=False)
        yield from garbage.note(files, are_late=True)
        gone += [name for name, file in found.items() if file is None or not file.live_bytes]
        dead = [item_key(0, name.encode()) for name in gone]
        if dead:
            yield from _write(run, WriteRequest(timeline, bytes((DELETE,)) * len(dead), dead, [b""] * len(dead)))
            has_deleted = True
        before = item_key(0, page.items[-1].id)
    if has_deleted and not (page := (yield from _page(run, timeline, b""))).items:
        yield from _write(run, wipe_of(timeline, page.version))  # tombstones of internal tables never sink


def _page(run: SinkRun, timeline: bytes, before: bytes) -> Script[PageResult]:
    queries = PageQueries([timeline], [before], [_NOTES_A_PAGE])
    (page,) = (yield from read_pages(run.view, queries, run.settings.write_timeout_s, own=True)).rows()
    if isinstance(page, TimeTierError):
        raise page
    return page


def _write(run: SinkRun, request: WriteRequest) -> Script[None]:
    (outcome,) = yield from write(run.view, [request], run.settings.write_timeout_s)
    if isinstance(outcome, TimeTierError) and not isinstance(outcome, VersionConflict):
        raise outcome
