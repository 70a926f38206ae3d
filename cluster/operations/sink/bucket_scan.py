"""Scan one bucket for the sink: eligible rows at a strong snapshot, links and horizon. *Pure* (scripts).

**Strong snapshot.** A timeline's rows are used only if the version they were scanned at is at least every version
acknowledged before the check. After the scan a majority is asked for versions; timelines that turn out to be stale are
scanned again, on another replica. A timeline under constant writes passes too, because the second scan is compared with
the first check. Timelines that are still stale are left to the next run and counted.

**A timeline too large for one response** arrives in parts, oldest rows first. Its link may state that all rows up to
the end of a part were read, so a part is used only if all parts before it were, and at the lowest version of them all.

**A bucket that moves to another storage group** is left to the next run. After each page, a majority of the group that
sent it must still serve the bucket: only then can't a replica have deleted a part of what it read.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from typing import NamedTuple

from ...base.support import formatting
from ...errors import ProtocolError, Unavailable
from ...infra.scripting.bucket_ownership import served_versions
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, ask_any, replicas_of
from ...model.blocks.link import Link, decode_link
from ...model.keys import MIN_TIMESTAMP, system_timeline, timestamp_floor
from ...model.messages import Scan, Scanned
from ...model.placement.topology import TablePolicy
from .plan import ScannedTimeline, horizon_step, split_stale, timelines_of, wanted_horizon
from .run import SinkRun, TableSink
from .storage_calls import read_links

_COLUMNS = "kinds", "keys", "values", "versions", "written"  # of a `ScannedTimeline`
_MAX_SCANS = 3  # scans of one page until its snapshot is strong, and of a bucket whose links change
_MAX_CLOCK_SKEW_US = 600_000_000  # a larger clock difference is reported


class BucketMoved(Exception):
    """The storage group that is being scanned has handed the bucket over to another one."""


class ScanPosition(NamedTuple):
    """Where a scan resumes.

    `timeline`: the timeline that it resumes within, b"" for none. `version`: the lowest version at which that
    timeline's earlier rows were read, -1 if some were left out. `latest`: the highest.
    """

    bucket: int
    cursor: bytes = b""
    timeline: bytes = b""
    version: int = 0
    latest: int = 0


@dataclass(slots=True)
class ScannedBucket:
    """Result of the scans of one bucket.

    `resume_at`: where the rest of the bucket begins, if it was too large. `whole`: this is everything eligible in the
    bucket. `now_us`: the earlier of the storage group's time (`storage/group_clock.py`) and this run's. Expired items
    are gone for good, so a single wrong clock must not decide it.
    """

    bucket: int
    next_bucket: int
    timelines: list[ScannedTimeline]
    links: list[Link]
    system_version: int
    horizon: int
    now_us: int
    resume_at: ScanPosition | None = None
    whole: bool = True


def scan_bucket(
    run: SinkRun, task: TableSink, group: int, position: ScanPosition, end: int | None, *, all_links: bool
) -> Script[ScannedBucket]:
    """Return the first bucket of a storage group from `position` on that has work for the sink.

    `end`: if there is none before this bucket, the result has bucket -1, and continues there.
    `all_links`: also accept a bucket that only has links. Raises TimeTierError, BucketMoved about `run.scanning`.
    """
    for _ in range(_MAX_SCANS):
        if (found := (yield from _scan_once(run, task, group, position, end, all_links=all_links))) is not None:
            return found
    raise Unavailable("its links keep changing during the scan: another run is active")


def _scan_once(
    run: SinkRun, task: TableSink, group: int, position: ScanPosition, end: int | None, *, all_links: bool
) -> Script[ScannedBucket | None]:
    """Return None if the bucket's system timeline changes between two pages, as by the drop of any table."""
    found: ScannedBucket | None = None
    size = 0
    begun_at = position.cursor
    held: ScannedTimeline | None = None
    while True:
        bucket, cursor = position.bucket, position.cursor
        page, timelines = yield from _scan_page(
            run, task, group, bucket, cursor, end, all_links=all_links, with_links=found is None
        )
        if end is not None and not 0 <= page.scanned_bucket < end:
            now_us = _agreed_now_us(run, task.policy, run.confirmed(page.now_us))
            return ScannedBucket(-1, end, [], [], 0, MIN_TIMESTAMP, now_us)
        if found is None and _is_foreign(run, page.scanned_bucket):
            following = next_own_bucket(run, group, page.scanned_bucket)
            if following < 0 or (end is not None and following >= end):
                now_us = _agreed_now_us(run, task.policy, run.confirmed(page.now_us))
                return ScannedBucket(-1, following, [], [], 0, MIN_TIMESTAMP, now_us)
            position = ScanPosition(following)
            continue
        if 0 <= page.next_bucket == page.scanned_bucket and not page.next_cursor:
            # The replica stopped before this bucket, after many buckets with nothing to sink.
            if timelines or found is not None or page.next_bucket <= bucket:
                raise ProtocolError(f"a scan of bucket {bucket} makes no progress")
            position = ScanPosition(page.next_bucket)
            continue
        if found is None:
            links = yield from _links_of(run, task, page)
            now_us = _agreed_now_us(run, task.policy, run.confirmed(page.now_us))
            found = ScannedBucket(
                page.scanned_bucket, page.next_bucket, [], links, page.system_version, page.horizon, now_us
            )
            found.whole = not begun_at
        elif page.scanned_bucket != found.bucket:
            raise ProtocolError(f"a scan of bucket {found.bucket} continued in bucket {page.scanned_bucket}")
        elif page.system_version != found.system_version:
            return None
        usable, stale = split_stale(_continued(timelines, position), found.links)
        run.report.skipped_timelines += len(stale)
        held = _whole_instants(usable, held, page.next_cursor)
        found.timelines += usable
        size += sum(map(len, page.values)) + sum(map(len, page.keys))
        found.next_bucket = page.next_bucket
        if page.next_bucket < 0 or page.next_bucket != page.scanned_bucket:
            if 0 <= page.next_bucket < page.scanned_bucket:
                raise ProtocolError(f"a scan of bucket {bucket} went back to bucket {page.next_bucket}")
            return found
        if (page.next_bucket, page.next_cursor) == (bucket, cursor):
            raise ProtocolError(f"a scan of bucket {bucket} makes no progress")
        position = _position_after(page, usable)
        if size >= run.settings.bucket_bytes and held is None:
            found.resume_at = position
            found.whole = False
            return found


def _is_foreign(run: SinkRun, bucket: int) -> bool:
    """Return whether a replica has gone on to a bucket of another subtask."""
    return run.own is not None and bucket >= 0 and bucket not in run.own


def next_own_bucket(run: SinkRun, group: int, bucket: int) -> int:
    """Return where a subtask's scan of a storage group resumes, from `bucket` on; -1 at the end."""
    routing = run.view.routing
    if run.own is None or bucket < 0:
        return bucket
    wanted = run.own.mask[bucket:] & (routing.storage_owners(bucket, routing.topology.buckets) == group)
    return bucket + int(wanted.argmax()) if wanted.any() else -1


def _links_of(run: SinkRun, task: TableSink, page: Scanned) -> Script[list[Link]]:
    """Return the table's links in the bucket of a page, oldest window first. Raises Unavailable, ProtocolError.

    Those that are read afterwards may be of a later version. Then the conditional write of the next links fails.
    """
    if not page.links_left_out:
        return [decode_link(value) for value in page.links]
    links = yield from read_links(run.view, page.scanned_bucket, page.system_version, run.settings)
    return sorted((link for link in links if link.table == task.table), key=lambda link: link.window_start)


def _agreed_now_us(run: SinkRun, policy: TablePolicy, their_now_us: int) -> int:
    ahead_us = run.now_us - their_now_us
    is_expected = run.settings.expects_long_stops and run.unconfirmed_us is not None
    if policy.retention and ahead_us > _MAX_CLOCK_SKEW_US and not run.is_ahead and not is_expected:
        run.is_ahead = True
        run.report.add_error(
            f"this machine's clock is {formatting.duration(ahead_us / 1e6)} ahead of a storage node's time, by "
            "which items expire: see `timetier clocks`"
        )
    return min(run.now_us, their_now_us)


def _continued(timelines: list[ScannedTimeline], position: ScanPosition) -> list[ScannedTimeline]:
    """Return a page's timelines; the first one, if it resumes at `position`, at the version of its earlier parts."""
    if not timelines or timelines[0].key != position.timeline:
        return timelines
    if position.version < 0:
        return timelines[1:]
    first, *others = timelines
    return [
        first._replace(version=min(first.version, position.version), latest=max(first.version, position.latest)),
        *others,
    ]


def _whole_instants(
    parts: list[ScannedTimeline], held: ScannedTimeline | None, cursor: bytes
) -> ScannedTimeline | None:
    """Make the parts of a page begin and end between instants, as links do. Return the rows that are held back.

    A page may end within a very large instant. Its rows so far are `held` until the next page continues the timeline;
    if that doesn't, they are left for another run.
    """
    if held is not None and parts and parts[0].key == held.key:
        parts[0] = parts[0]._replace(**{name: getattr(held, name) + getattr(parts[0], name) for name in _COLUMNS})
    if not parts or not cursor.startswith((last := parts[-1]).key):
        return None
    cut = bisect_left(last.keys, timestamp_floor(last.until))
    if cut == len(last.keys):
        return None
    parts[-1] = last._replace(**{name: getattr(last, name)[:cut] for name in _COLUMNS})
    return last._replace(**{name: getattr(last, name)[cut:] for name in _COLUMNS})


def _position_after(page: Scanned, usable: list[ScannedTimeline]) -> ScanPosition:
    """Return where the scan resumes after `page`, of whose timelines `usable` are used."""
    last = page.timelines[-1] if page.timelines else b""
    if not last or not page.next_cursor.startswith(last):
        return ScanPosition(page.next_bucket, page.next_cursor)
    if not usable or usable[-1].key != last:
        return ScanPosition(page.next_bucket, page.next_cursor, last, -1)
    part = usable[-1]
    return ScanPosition(page.next_bucket, page.next_cursor, last, part.version, max(part.version, part.latest))


def _scan_page(
    run: SinkRun,
    task: TableSink,
    group: int,
    bucket: int,
    cursor: bytes,
    end: int | None,
    *,
    all_links: bool,
    with_links: bool,
) -> Script[tuple[Scanned, list[ScannedTimeline]]]:
    """Return a page of rows, and those of its timelines whose snapshot is strong. Raises TimeTierError, BucketMoved."""
    view, settings, policy = run.view, run.settings, task.policy
    # The same for all buckets of a group: a replica can skip one with nothing old enough only if it has scanned it.
    order = replicas_of(view, group, turn=group)
    message = Scan(
        bucket,
        task.table,
        task.cut_offs.event_before,
        task.cut_offs.written_before,
        cursor,
        settings.scan_bytes,
        expire_before=wanted_horizon(policy, run.now_us) if policy.retention else MIN_TIMESTAMP,
        expire_step=horizon_step(policy),
        all_links=all_links,
        with_links=with_links,
        every_timeline=task.every_timeline,
    )
    floors: dict[bytes, int] = {}
    attempts = 0
    while True:
        attempts += 1
        run.scanning = bucket
        page = yield from ask_any(view, order, Query(message, Scanned, settings.timeouts))
        if cursor and page.scanned_bucket != bucket:
            raise BucketMoved
        if (end is not None and page.scanned_bucket >= end) or _is_foreign(run, page.scanned_bucket):
            return page, []
        run.scanning = max(bucket, page.scanned_bucket)
        timelines = timelines_of(page, task.table, task.cut_offs)
        unknown = [timeline.key for timeline in timelines if timeline.key not in floors]
        has_links = bool(page.links) or page.links_left_out
        if timelines or (has_links and policy.retention):  # else nothing that may be missing matters
            system = system_timeline(page.scanned_bucket)
            served = yield from served_versions(view, order, [*unknown, system], settings.call_timeout_s)
            if len(served) <= len(unknown):
                raise BucketMoved
            floors.update(served)
        strong = [timeline for timeline in timelines if timeline.version >= floors[timeline.key]]
        if len(strong) == len(timelines) or attempts == _MAX_SCANS:
            run.report.skipped_timelines += len(timelines) - len(strong)
            return page, strong
        order = [*order[1:], order[0]]  # this replica may stay stale until the next write
