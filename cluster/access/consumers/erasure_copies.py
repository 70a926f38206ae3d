"""Copies the records of erased owners into the owners' buckets (`catalog/erasure_records.py`). *Pure* (scripts).

Backups, and data from before release 0.8, have only the records. These name an owner by a digest, so its bucket is
found by listing the timelines of its table. A bucket is marked once it has all its copies, and from then on each
erasure writes its own.

Without the mark workers read the records themselves. So they hide erased owners at any stage, and each step here may be
interrupted, repeated, or taken by several at once. A cluster with one storage group needs none of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import groupby

from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import bucket_of, bucket_prefix, item_key, owner_in
from ...model.messages import DELETE, PUT
from ...model.timelines.erasures import OF_IDS, record_key
from ..catalog.erasure_records import HAS_ALL_KEY, copies_timeline, erased_timeline
from ..catalog.timeline_listing import list_timelines
from ..requests.records import update
from ..requests.single_calls import read_item, read_stored, write_all
from ..requests.spans import TimelineSpan, read_span
from ..requests.write_requests import WriteRequest

_PAGE = 1_000  # timelines in one call
_BUCKETS_AT_ONCE = 16  # whose work an interruption loses


def copy_records(view: View) -> Script[None]:
    """Complete and mark the copies of all buckets, unless that is done. Raises the store's errors."""
    if not (yield from _is_due(view)):
        return
    tables, unmarked = (yield from _tables_with_records(view)), (yield from _buckets(view, marked=False))
    for first, buckets in groupby(unmarked, lambda bucket: bucket - bucket % _BUCKETS_AT_ONCE):
        for table in tables:
            cursor, end = bucket_prefix(first), min(first + _BUCKETS_AT_ONCE, view.routing.topology.buckets)
            while cursor:
                found, cursor = yield from list_timelines(view, table, b"", cursor, _PAGE, brief=True, end_bucket=end)
                yield from _copy(view, table.decode(), [listed.timeline for listed in found])
        yield from _change_marks(view, PUT, list(buckets))


def mark_if_none_erased(view: View) -> Script[None]:
    """Do what `copy_records` does, if that needs no listing. Raises the store's errors."""
    if (yield from _is_due(view)) and not (yield from _tables_with_records(view)):
        yield from _change_marks(view, PUT, range(view.routing.topology.buckets))


def distrust_copies(view: View) -> Script[None]:
    """Remove all marks, after records were added or copies lost. Raises the store's errors."""
    yield from _change_marks(view, DELETE, (yield from _buckets(view, marked=True)))


def _is_due(view: View) -> Script[bool]:
    """The mark of the last bucket is written last, and removed last."""
    if not view.has_several_groups:
        return False
    last = copies_timeline(view, view.routing.topology.buckets - 1)
    return (yield from read_stored(view, [last], [HAS_ALL_KEY], view.settings.timeout_s)).items[0] is None


def _buckets(view: View, *, marked: bool) -> Script[list[int]]:
    """Return the buckets that have the mark, or those that lack it, ascending."""
    found, count = [], view.routing.topology.buckets
    for first in range(0, count, _PAGE):
        buckets = range(first, min(first + _PAGE, count))
        timelines = [copies_timeline(view, bucket) for bucket in buckets]
        marks = yield from read_stored(view, timelines, [HAS_ALL_KEY] * len(timelines), view.settings.timeout_s)
        found += [bucket for bucket, mark in zip(buckets, marks.items, strict=True) if (mark is not None) == marked]
    return found


def _change_marks(view: View, kind: int, buckets: Sequence[int]) -> Script[None]:
    """Put or delete the marks of ascending buckets, that of the last one after all others."""
    others = buckets[:-1]
    pieces = [others[first : first + _PAGE] for first in range(0, len(others), _PAGE)]
    for piece in filter(None, [*pieces, buckets[-1:]]):
        requests = [WriteRequest(copies_timeline(view, one), bytes((kind,)), [HAS_ALL_KEY], [b""]) for one in piece]
        yield from write_all(view, requests)


def _tables_with_records(view: View) -> Script[list[bytes]]:
    tables: list[bytes] = []
    before = b""
    while True:
        page = yield from read_span(view, TimelineSpan(erased_timeline(view), b"", before), 1, view.settings.timeout_s)
        if not page.items or page.items[0].id.startswith(OF_IDS):
            return tables
        table, _, _ = page.items[0].id.partition(b"/")
        tables.append(table)
        before = item_key(0, table + b"/")


def _copy(view: View, table: str, timelines: list[bytes]) -> Script[None]:
    """Copy the erasure record of each erased timeline into the timeline's bucket."""
    records, timeout_s = erased_timeline(view), view.settings.timeout_s
    keys = {timeline: record_key(table, owner_in(timeline)) for timeline in timelines}
    found = (yield from read_stored(view, [records] * len(keys), list(keys.values()), timeout_s)).items if keys else []
    erased = [timeline for timeline, record in zip(keys, found, strict=True) if record is not None]
    for bucket, its_timelines in groupby(erased, bucket_of):
        its_keys = [keys[timeline] for timeline in its_timelines]
        yield from update(view, partial(_write_copies, view, copies_timeline(view, bucket), its_keys))


def _write_copies(view: View, copies: bytes, keys: list[bytes]) -> Script[None]:
    # The records again, after the version: an erasure meanwhile either is read, or fails the condition.
    _, version = yield from read_item(view, copies, HAS_ALL_KEY, view.settings.timeout_s)
    items = (yield from read_stored(view, [erased_timeline(view)] * len(keys), keys, view.settings.timeout_s)).items
    values = [item.value for item in items if item is not None]
    yield from write_all(view, [WriteRequest(copies, bytes((PUT,)) * len(keys), keys, values, version)])
